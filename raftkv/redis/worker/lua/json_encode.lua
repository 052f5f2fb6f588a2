-- Writes a Lua value as JSON, byte for byte as cjson does.
local import = ...
local checks = import "checks"
local type, next, rawget, gsub, concat, huge = type, next, rawget, string.gsub, table.concat, math.huge

local ESCAPES = {
  ['"'] = '\\"', ["\\"] = "\\\\", ["/"] = "\\/", ["\127"] = "\\u007f",
  ["\b"] = "\\b", ["\f"] = "\\f", ["\n"] = "\\n", ["\r"] = "\\r", ["\t"] = "\\t",
}
for code = 0, 31 do
  ESCAPES[string.char(code)] = ESCAPES[string.char(code)] or ("\\u%04x"):format(code)
end

local function refuse(value, reason)
  checks.fail(("Cannot serialise %s: %s"):format(type(value), reason))
end

local function quoted(text)
  return '"' .. gsub(text, '[%z\1-\31"\\/\127]', ESCAPES) .. '"'
end

local function digits(number, settings)
  if not (number > -huge and number < huge) then
    if not settings.encode_invalid then refuse(number, "must not be NaN or Inf") end
    if settings.encode_invalid == "null" then return "null" end
    if number ~= number then return "nan" end
  end
  return ("%." .. settings.precision .. "g"):format(number)
end

-- Returns the length of the table as an array, or 0 if it is to be written as an object.
local function array_length(subject, settings)
  local length, count = 0, 0
  for key in next, subject do
    if type(key) ~= "number" or key < 1 or key % 1 ~= 0 then return 0 end
    length, count = key > length and key or length, count + 1
  end
  -- In Redis an index beyond 31 bits, such as a time in milliseconds, overflows and so makes an object.
  if length >= 2 ^ 31 then return 0 end
  if settings.sparse_ratio > 0 and length > count * settings.sparse_ratio and length > settings.sparse_safe then
    if not settings.sparse_convert then refuse(subject, "excessively sparse array") end
    return 0
  end
  return length
end

local function key_text(key, settings)
  if type(key) == "string" then return quoted(key) end
  if type(key) ~= "number" then refuse(key, "table key must be a number or string") end
  return '"' .. digits(key, settings) .. '"'
end

local function encode(value, settings, depth)
  local kind = type(value)
  if kind == "string" then return quoted(value) end
  if kind == "number" then return digits(value, settings) end
  if kind == "boolean" then return tostring(value) end
  if value == nil or value == settings.null then return "null" end
  if kind ~= "table" then refuse(value, "type not supported") end

  depth = (depth or 0) + 1
  if depth > settings.encode_depth then checks.fail(("Cannot serialise, excessive nesting (%d)"):format(depth)) end
  local items, length = {}, array_length(value, settings)
  if length > 0 then
    for index = 1, length do items[index] = encode(rawget(value, index), settings, depth) end
    return "[" .. concat(items, ",") .. "]"
  end
  for key, item in next, value do
    items[#items + 1] = key_text(key, settings) .. ":" .. encode(item, settings, depth)
  end
  return "{" .. concat(items, ",") .. "}"
end

return encode
