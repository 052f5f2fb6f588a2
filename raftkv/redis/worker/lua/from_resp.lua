-- Converts a reply, encoded in RESP2 or RESP3, into the Lua value that a script gets for it.
local match, sub, tonumber = string.match, string.sub, tonumber

-- A reader gets the rest of the reply's first line, all data, and the position behind that line.
local readers = {}

-- Returns the value of the reply that begins at `at`, and the position behind it.
local function read(data, at)
  local kind, line, behind = match(data, "^(.)([^\r]*)\r\n()", at)
  return readers[kind](line, data, behind)
end

readers[":"] = function(line, _, at) return tonumber(line), at end
readers["+"] = function(line, _, at) return {ok = line}, at end
readers["-"] = function(line, _, at) return {err = line, ignore_error_stats_update = true}, at end
readers["_"] = function(_, _, at) return nil, at end
readers["#"] = function(line, _, at) return line == "t", at end
readers[","] = function(line, _, at) return {double = tonumber(line)}, at end
readers["("] = function(line, _, at) return {big_number = line}, at end

readers["$"] = function(length, data, at)
  if length == "-1" then return false, at end
  local behind = at + length
  return sub(data, at, behind - 1), behind + 2
end

readers["="] = function(...)
  local text, at = readers["$"](...)
  return {verbatim_string = {string = sub(text, 5), format = sub(text, 1, 3)}}, at
end

readers["*"] = function(count, data, at)
  if count == "-1" then return false, at end
  local list = {}
  for index = 1, count do list[index], at = read(data, at) end
  return list, at
end

readers["%"] = function(count, data, at)
  local map = {}
  for _ = 1, count do
    local key, behind = read(data, at)
    map[key], at = read(data, behind)
  end
  return {map = map}, at
end

readers["~"] = function(...)
  local set, members, at = {}, readers["*"](...)
  for _, member in ipairs(members) do set[member] = true end
  return {set = set}, at
end

return read
