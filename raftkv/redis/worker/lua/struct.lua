-- The library `struct`, with the sizes and the byte order of a 64-bit little-endian machine.
local import = ...
local checks, binary, bit = import "checks", import "binary", import "bit"
local struct = {}

local INTEGER_BYTES_MAX = 32
local SIZES = {b = 1, B = 1, h = 2, H = 2, i = 4, I = 4, l = 8, L = 8, T = 8, f = 4, d = 8, x = 1, c = 1, s = 0}
local TAKES_NUMBER = {i = true, I = true, c = true, ["!"] = true}
local IS_FLOAT = {f = true, d = true}

local function unchanged(data) return data end

-- Calls `visit(letter, size, offset, ordered)` for each field of the format, and returns the offset behind the last.
-- `ordered` converts between big-endian and the field's byte order. `visit` returns the size that the field really has.
local function walk(format, offset, visit)
  local ordered, alignment = string.reverse, 1
  for letter, digits in checks.c_string(format):gmatch("(.)(%d*)") do
    local number = TAKES_NUMBER[letter] and tonumber(digits)
    if number and number >= 2 ^ 31 then checks.fail("integral size overflow") end
    if SIZES[letter] then
      local size = number or SIZES[letter]
      if letter ~= "c" and size > INTEGER_BYTES_MAX then
        checks.fail(("integral size %d is larger than limit of %d"):format(size, INTEGER_BYTES_MAX))
      end
      local unit = math.min(size, alignment)
      if letter ~= "c" and unit > 1 then offset = offset + bit.band(unit - bit.band(offset, unit - 1), unit - 1) end
      offset = offset + visit(letter, size, offset, ordered)
    elseif letter == "!" then
      alignment = number or 8
      if math.frexp(alignment) ~= 0.5 then checks.fail(("alignment %d is not a power of 2"):format(alignment)) end
    elseif letter == "<" or letter == ">" then
      ordered = letter == "<" and string.reverse or unchanged
    elseif letter ~= " " then
      checks.bad_argument(1, ("invalid format option '%s'"):format(letter))
    end
    if digits ~= "" and not number then checks.bad_argument(1, ("invalid format option '%.1s'"):format(digits)) end
  end
  return offset
end

function struct.pack(...)
  local arguments, position, pieces, length = {...}, 1, {}, 0

  local function take(convert, expected)
    position = position + 1
    local value = arguments[position]
    return convert(value) or checks.bad_argument(position, expected .. " expected, got " .. type(value))
  end

  walk(checks.string(1, ...), 0, function(letter, size, offset, ordered)
    local field
    if letter == "x" then
      field = "\0"
    elseif letter == "s" then
      field = take(checks.as_string, "string") .. "\0"
    elseif letter == "c" then
      field = take(checks.as_string, "string"):sub(1, size > 0 and size or -1)
      if #field < size then checks.bad_argument(position + 1, "string too short") end
    else
      field = ordered((IS_FLOAT[letter] and binary.pack_float or binary.pack_integer)(take(tonumber, "number"), size))
    end
    pieces[#pieces + 1], length = ("\0"):rep(offset - length) .. field, offset + #field
    return #field
  end)
  return table.concat(pieces)
end

function struct.unpack(...)
  local format, data, start = checks.string(1, ...), checks.string(2, ...), checks.optional_int64(3, ...) or 1
  if start == 0 then checks.bad_argument(3, "offset must be 1 or greater") end
  local values = {}
  local behind = walk(format, start - 1, function(letter, size, offset, ordered)
    if letter == "c" and size == 0 then
      size = checks.to_int64(tonumber((table.remove(values))) or checks.fail("format 'c0' needs a previous size"))
    end
    if offset < 0 or size < 0 or offset + size > #data then checks.bad_argument(2, "data string too short") end
    local value = data:sub(offset + 1, offset + size)
    if letter == "x" then
      value = nil
    elseif letter == "s" then
      value = data:match("^(%Z*)%z", offset + 1) or checks.fail("unfinished string in data")
      size = #value + 1
    elseif IS_FLOAT[letter] then
      value = binary.unpack_float(ordered(value))
    elseif letter ~= "c" then
      value = binary.unpack_integer(ordered(value), letter == letter:lower())
    end
    values[#values + 1] = value
    return size
  end)
  values[#values + 1] = behind + 1
  return unpack(values)
end

local function fixed_size(letter, size)
  if letter == "s" then checks.bad_argument(1, "option 's' has no fixed size") end
  if letter == "c" and size == 0 then checks.bad_argument(1, "option 'c0' has no fixed size") end
  return size
end

function struct.size(...)
  return (walk(checks.string(1, ...), 0, fixed_size))
end

return struct
