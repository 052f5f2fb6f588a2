-- Checks arguments and raises errors as Lua's C functions do: with the script's line, and never with one of ours.
--
-- An error takes the function's name from the stack, so a library function must not reach a check by a tail call.
local getinfo, type, tonumber, select = debug.getinfo, type, tonumber, select
local checks = {}

local OWN_SOURCE = getinfo(1, "S").source

-- Returns the nearest stack frame that isn't ours, and the name of the function that it has called.
function checks.caller(skip_c)
  local name
  for level = 2, math.huge do
    local frame = getinfo(level, "nSl")
    if not frame or not (frame.source == OWN_SOURCE or frame.what == "tail" or (skip_c and frame.what == "C")) then
      return frame, name
    end
    name = frame.name ~= "" and frame.name or nil
  end
end

function checks.fail(message)
  local frame = checks.caller()
  local place = frame and frame.currentline > 0 and frame.short_src .. ":" .. frame.currentline .. ": "
  error((place or "") .. message, 0)
end

function checks.bad_argument(position, problem)
  local _, name = checks.caller()
  checks.fail(("bad argument #%d to '%s' (%s)"):format(position, name or "?", problem))
end

-- Raises the error of a built-in function that we have called through pcall, as if the script had called it.
function checks.pass_on(message)
  local position, problem = message:match("^bad argument #(%d+) to '.-' %((.*)%)$")
  if position then checks.bad_argument(position, problem) end
  if message:find("^table index is") or message:find("^invalid key") then error(message, 0) end
  checks.fail(message)
end

-- Returns a string or a number as a string, and anything else as nil.
function checks.as_string(value)
  local kind = type(value)
  return kind == "string" and value or kind == "number" and tostring(value) or nil
end

-- Returns the text up to its first zero byte, which is all that Redis sees of it in many places.
function checks.c_string(text)
  return (text:match("^%Z*"))
end

-- Converts a number as C's cast to 64 bits does on x86-64, where all that doesn't fit becomes the lowest integer.
function checks.to_int64(number)
  if not (number >= -2 ^ 63 and number < 2 ^ 63) then return -2 ^ 63 end
  return number - math.fmod(number, 1)
end

function checks.to_int32(number)
  number = checks.to_int64(number) % 2 ^ 32
  return number < 2 ^ 31 and number or number - 2 ^ 32
end

-- The remaining functions take the position of one argument, followed by all arguments.

function checks.wrong_type(expected, position, ...)
  local got = position > select("#", ...) and "no value" or type((select(position, ...)))
  checks.bad_argument(position, expected .. " expected, got " .. got)
end

function checks.any(position, ...)
  if position > select("#", ...) then checks.bad_argument(position, "value expected") end
end

function checks.string(position, ...)
  return checks.as_string((select(position, ...))) or checks.wrong_type("string", position, ...)
end

function checks.number(position, ...)
  return tonumber((select(position, ...))) or checks.wrong_type("number", position, ...)
end

function checks.int32(position, ...)
  return checks.to_int32(checks.number(position, ...))
end

function checks.optional_int64(position, ...)
  if select(position, ...) == nil then return nil end
  return checks.to_int64(checks.number(position, ...))
end

return checks
