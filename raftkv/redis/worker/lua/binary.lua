-- Converts numbers to big-endian bytes and back.
local import = ...
local checks, run = import "checks", import "run"
local byte, char, floor = string.byte, string.char, math.floor
local binary = {}

-- Returns the lowest `size` bytes of the number as a 64-bit integer. A larger size is filled up with zeros.
function binary.pack_integer(number, size)
  if number >= 2 ^ 64 then number = 0 elseif not (number >= 2 ^ 63) then number = checks.to_int64(number) end
  local data = ""
  for index = 1, size do
    data, number = char(index <= 8 and number % 256 or 0) .. data, floor(number / 256)
  end
  return data
end

-- Reads the lowest 64 bits. It adds them up in two exact halves, so that the result is rounded only once.
function binary.unpack_integer(data, signed)
  data = data:sub(-8)
  local high, low = 0, 0
  for index = 1, #data do
    local digit = byte(data, index)
    if signed and index == 1 and digit >= 128 then digit = digit - 256 end
    if index <= #data - 4 then high = high * 256 + digit else low = low * 256 + digit end
  end
  return high * 2 ^ 32 + low
end

function binary.pack_float(number, size)
  return run.ask("pack_float", number, 1 / number < 0, size)
end

function binary.unpack_float(data)
  return run.ask("unpack_float", data)
end

return binary
