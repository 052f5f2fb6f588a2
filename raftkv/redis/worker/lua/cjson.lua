-- The library `cjson` (Lua CJSON 2.1.0) and its settings. Unlike in Redis, a setting lasts for one run only.
local import = ...
local checks, run, encode, decode = import "checks", import "run", import "json_encode", import "json_decode"

local INT_MAX = 2 ^ 31 - 1

-- Its metatable is hidden, by which run.lua tells it from lupa's userdata.
local null = newproxy(true)
getmetatable(null).__tostring = function() return "userdata: (nil)" end
getmetatable(null).__metatable = false

local function default_settings()
  return {
    null = null, sparse_convert = false, sparse_ratio = 2, sparse_safe = 10, encode_depth = 1000, decode_depth = 1000,
    precision = 14, keep_buffer = true, encode_invalid = false, decode_invalid = true,
  }
end

local function integer(setting, lowest, highest)
  return {setting = setting, parse = function(...)
    local value = checks.int32(...)
    if value < lowest or value > highest then
      checks.bad_argument(1, ("expected integer between %d and %d"):format(lowest, highest))
    end
    return value
  end}
end

local function switch(setting, third_choice)
  return {setting = setting, parse = function(position, ...)
    local value = select(position, ...)
    if type(value) == "boolean" or value == third_choice then return value end
    value = checks.string(position, ...)
    if value ~= "on" and value ~= "off" then checks.bad_argument(position, "invalid option '" .. value .. "'") end
    return value == "on"
  end}
end

-- These are the functions that change and return settings, each with its parameters.
local SETTERS = {
  encode_sparse_array = {
    switch("sparse_convert"), integer("sparse_ratio", 0, INT_MAX), integer("sparse_safe", 0, INT_MAX),
  },
  encode_max_depth = {integer("encode_depth", 1, INT_MAX)},
  decode_max_depth = {integer("decode_depth", 1, INT_MAX)},
  encode_number_precision = {integer("precision", 1, 14)},
  encode_keep_buffer = {switch("keep_buffer")},
  encode_invalid_numbers = {switch("encode_invalid", "null")},
  decode_invalid_numbers = {switch("decode_invalid")},
}

local function configure(settings, parameters, ...)
  if select("#", ...) > #parameters then checks.bad_argument(#parameters + 1, "found too many arguments") end
  local values = {}
  for position, parameter in ipairs(parameters) do
    if select(position, ...) ~= nil then settings[parameter.setting] = parameter.parse(position, ...) end
    values[position] = settings[parameter.setting]
  end
  return values
end

local function new()
  local cjson = {_NAME = "cjson", _VERSION = "2.1.0", null = null, new = new}

  local function settings()
    run.state[cjson] = run.state[cjson] or default_settings()
    return run.state[cjson]
  end

  function cjson.encode(...)
    if select("#", ...) ~= 1 then checks.bad_argument(1, "expected 1 argument") end
    return encode((...), settings())
  end

  function cjson.decode(...)
    if select("#", ...) ~= 1 then checks.bad_argument(1, "expected 1 argument") end
    return decode(checks.string(1, ...), settings())
  end

  for name, parameters in pairs(SETTERS) do
    cjson[name] = function(...) return unpack(configure(settings(), parameters, ...)) end
  end
  return cjson
end

return new()
