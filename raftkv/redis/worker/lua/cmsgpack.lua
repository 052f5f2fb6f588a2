-- The library `cmsgpack` (lua-cmsgpack 0.4.0): MessagePack without the types for binary data and extensions.
local import = ...
local checks, binary = import "checks", import "binary"
local type, next, byte, char, sub = type, next, string.byte, string.char, string.sub

local cmsgpack = {_NAME = "cmsgpack", _VERSION = "lua-cmsgpack 0.4.0"}

-- A table at this depth is packed as nil, which also ends a table that holds itself.
local DEPTH_MAX = 16
local RESULTS_MAX = 7997
local NIL, FALSE, TRUE, FLOAT, DOUBLE = 0xc0, 0xc2, 0xc3, 0xca, 0xcb

-- A family of formats carries one number, which is a value or a length. A number from `lowest` to `highest` is added
-- to the tag `short`. Any other follows a tag from `long` on, in as many bytes as `sizes` says for that tag.
local UNSIGNED = {short = 0x00, lowest = 0, highest = 127, long = 0xcc, sizes = {1, 2, 4, 8}}
local SIGNED = {short = 0x100, lowest = -32, highest = -1, long = 0xd0, sizes = {1, 2, 4, 8}}
local STRING = {short = 0xa0, lowest = 0, highest = 31, long = 0xd9, sizes = {1, 2, 4}}
local ARRAY = {short = 0x90, lowest = 0, highest = 15, long = 0xdc, sizes = {2, 4}}
local MAP = {short = 0x80, lowest = 0, highest = 15, long = 0xde, sizes = {2, 4}}

local FAMILY_OF_TAG, SIZE_OF_TAG = {}, {[FLOAT] = 4, [DOUBLE] = 8}
for _, family in ipairs {UNSIGNED, SIGNED, STRING, ARRAY, MAP} do
  for number = family.lowest, family.highest do FAMILY_OF_TAG[family.short + number] = family end
  for index, size in ipairs(family.sizes) do
    FAMILY_OF_TAG[family.long + index - 1], SIZE_OF_TAG[family.long + index - 1] = family, size
  end
end

local function header(family, number)
  if number >= family.lowest and number <= family.highest then return char(family.short + number) end
  for index, size in ipairs(family.sizes) do
    if number < 256 ^ size and number >= -256 ^ size / 2 then
      return char(family.long + index - 1) .. binary.pack_integer(number, size)
    end
  end
end

local function pack_number(number)
  if checks.to_int64(number) == number then return header(number < 0 and SIGNED or UNSIGNED, number) end
  local single = binary.pack_float(number, 4)
  if binary.unpack_float(single) == number then return char(FLOAT) .. single end
  return char(DOUBLE) .. binary.pack_float(number, 8)
end

local function pack(value, depth)
  local kind = type(value)
  if kind == "string" then return header(STRING, #value) .. value end
  if kind == "number" then return pack_number(value) end
  if kind == "boolean" then return char(value and TRUE or FALSE) end
  if kind ~= "table" or depth == DEPTH_MAX then return char(NIL) end

  local items, count, length = {}, 0, 0
  for _ in next, value do count = count + 1 end
  for index in ipairs(value) do length = index end
  if count == length then
    for index = 1, length do items[index] = pack(value[index], depth + 1) end
  else
    for key, item in next, value do items[#items + 1] = pack(key, depth + 1) .. pack(item, depth + 1) end
  end
  return header(count == length and ARRAY or MAP, count) .. table.concat(items)
end

function cmsgpack.pack(...)
  local values, count = {...}, select("#", ...)
  if count == 0 then checks.bad_argument(0, "MessagePack pack needs input.") end
  for index = 1, count do values[index] = pack(values[index], 0) end
  return table.concat(values)
end

local function take(data, offset, size)
  if offset + size > #data then checks.fail("Missing bytes in input.") end
  return sub(data, offset + 1, offset + size), offset + size
end

-- Returns the value that begins `start` bytes into the data, and the offset behind it.
local function read(data, start)
  local tag = byte((take(data, start, 1)))
  local family, size = FAMILY_OF_TAG[tag], SIZE_OF_TAG[tag]
  local field, offset = take(data, start + 1, size or 0)
  if tag == NIL then return nil, offset end
  if tag == TRUE or tag == FALSE then return tag == TRUE, offset end
  if tag == FLOAT or tag == DOUBLE then return binary.unpack_float(field), offset end
  if not family then checks.fail("Bad data format in input.") end

  -- Redis reads an unsigned integer of 64 bits as a signed one.
  local number = size and binary.unpack_integer(field, family == SIGNED or size == 8) or tag - family.short
  if family == UNSIGNED or family == SIGNED then return number, offset end
  if family == STRING then return take(data, offset, number) end
  local result = {}
  for index = 1, number do
    local key, item = index, nil
    if family == MAP then key, offset = read(data, offset) end
    item, offset = read(data, offset)
    rawset(result, key, item)
  end
  return result, offset
end

-- Returns the next offset (-1 at the end) and up to `limit` values. With neither limit nor offset, returns all values.
local function read_many(data, limit, offset)
  if offset < 0 or limit < 0 then
    checks.fail(("Invalid request to unpack with offset of %d and limit of %d."):format(offset, #data))
  elseif offset > #data then
    checks.fail(("Start offset %d greater than input length %d."):format(offset, #data))
  end
  local values, count, all = {}, 0, limit == 0 and offset == 0
  while offset < #data and (all or count < limit) do
    if count == RESULTS_MAX then
      checks.fail("stack overflow (too many return values at once; use unpack_one or unpack_limit instead.)")
    end
    count = count + 1
    values[count], offset = read(data, offset)
  end
  if all then return unpack(values, 1, count) end
  return offset < #data and offset or -1, unpack(values, 1, count)
end

function cmsgpack.unpack(...)
  return read_many(checks.string(1, ...), 0, 0)
end

function cmsgpack.unpack_one(...)
  return read_many(checks.string(1, ...), 1, checks.optional_int64(2, ...) or 0)
end

function cmsgpack.unpack_limit(...)
  local limit = checks.to_int64(checks.number(2, ...))
  return read_many(checks.string(1, ...), limit, checks.optional_int64(3, ...) or 0)
end

return cmsgpack
