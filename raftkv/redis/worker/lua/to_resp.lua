-- Converts a script's result into a reply. Tables are read raw, so no script code runs during the conversion.
--
-- The reply goes to Python in chunks, so that a large one doesn't count against the script's memory.
local import = ...
local checks, run = import "checks", import "run"
local type, rawget, next, format = type, rawget, next, string.format

local CHUNK_BYTES = 16384
-- Redis puts an error in place of a value when the tables around it fill this many slots of Lua's stack.
local SLOTS_MAX = 7994
local TOO_LARGE = {}

local resp3, room_bytes, pieces, pending_bytes

local function emit(chunk)
  room_bytes = room_bytes - #chunk
  if room_bytes < 0 then error(TOO_LARGE) end
  run.ask("emit", chunk)
end

local function flush()
  emit(table.concat(pieces))
  pieces, pending_bytes = {}, 0
end

local function put(piece)
  pieces[#pieces + 1], pending_bytes = piece, pending_bytes + #piece
  if pending_bytes > CHUNK_BYTES then flush() end
end

local function put_bulk(text, kind)
  local head = format("%s%d\r\n", kind or "$", #text)
  if #text < CHUNK_BYTES then return put(head .. text .. "\r\n") end
  put(head)
  flush()
  emit(text)
  put("\r\n")
end

local function one_line(text)
  return (text:gsub("[\r\n]", " "))
end

-- Writes a number of a kind that only RESP3 has. In RESP2 it is a string.
local function put_digits(kind, digits)
  if resp3 then put(kind .. digits .. "\r\n") else put_bulk(digits) end
end

local function field(subject, name, kind)
  local value = rawget(subject, name)
  return type(value) == kind and value
end

local function size(subject)
  local count = 0
  for _ in next, subject do count = count + 1 end
  return count
end

local put_value

local function put_map(map, slots)
  put(resp3 and format("%%%d\r\n", size(map)) or format("*%d\r\n", 2 * size(map)))
  for key, value in next, map do
    put_value(key, slots + 4)
    put_value(value, slots + 3)
  end
end

local function put_set(set, slots)
  put(format(resp3 and "~%d\r\n" or "*%d\r\n", size(set)))
  for member in next, set do put_value(member, slots + 3) end
end

local function put_array(list, slots)
  local count = 0
  for index in ipairs(list) do count = index end
  put(format("*%d\r\n", count))
  for index = 1, count do put_value(list[index], slots + 1) end
end

local function put_verbatim(verbatim)
  if not resp3 then return put_bulk(verbatim.string) end
  put_bulk(format("%-3.3s:", verbatim.format) .. verbatim.string, "=")
end

local function put_table(value, slots)
  local verbatim = field(value, "verbatim_string", "table")
  if field(value, "err", "string") then
    put(one_line(("-" .. checks.c_string(value.err)):match("^.*[^\r\n]")) .. "\r\n")
  elseif field(value, "ok", "string") then
    put("+" .. one_line(checks.c_string(value.ok)) .. "\r\n")
  elseif field(value, "double", "number") then
    put_digits(",", format("%.17g", value.double))
  elseif field(value, "big_number", "string") then
    put_digits("(", one_line(value.big_number))
  elseif verbatim and field(verbatim, "format", "string") and field(verbatim, "string", "string") then
    put_verbatim(verbatim)
  elseif field(value, "map", "table") then
    return put_map(value.map, slots)
  elseif field(value, "set", "table") then
    return put_set(value.set, slots)
  else
    return put_array(value, slots)
  end
end

function put_value(value, slots)
  local kind = type(value)
  if slots > SLOTS_MAX then
    put("-ERR reached lua stack limit\r\n")
  elseif kind == "string" then
    put_bulk(value)
  elseif kind == "number" then
    put(format(":%d\r\n", checks.to_int64(value)))
  elseif kind == "table" then
    return put_table(value, slots)
  elseif kind == "boolean" and run.state.resp3 and resp3 then
    put(value and "#t\r\n" or "#f\r\n")
  elseif kind == "boolean" and (value or run.state.resp3) then
    put(value and ":1\r\n" or ":0\r\n")
  else
    put(resp3 and "_\r\n" or "$-1\r\n")
  end
end

local function put_all(value)
  put_value(value, 0)
  flush()
end

-- Emits the reply, and returns whether all of it was within the limit.
return function(value, client_resp3, bytes_max)
  resp3, room_bytes, pieces, pending_bytes = client_resp3, bytes_max, {}, 0
  local ok, problem = pcall(put_all, value)
  pieces = nil
  if not ok and problem ~= TOO_LARGE then error(problem, 0) end
  return ok
end
