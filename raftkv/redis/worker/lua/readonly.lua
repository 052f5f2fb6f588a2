-- Read-only tables. Redis implements these by patching Lua; this module uses proxies.
--
-- A script gets an empty proxy in place of such a table. The built-in functions that ignore metatables are replaced by
-- ones that know the proxies. None of them may ever return the table behind a proxy.
local import = ...
local checks, run = import "checks", import "run"
local type, next, select, insert = type, next, select, table.insert

local REFUSAL = "Attempt to modify a readonly table"
local contents, proxies = {}, {}
local readonly = {}

local function refuse()
  checks.fail(REFUSAL)
end

-- Returns the proxy of a table. The tables within it are replaced by their proxies.
function readonly.protect(content)
  if contents[content] then return content end
  if not proxies[content] then
    local proxy = setmetatable({}, {__index = content, __newindex = refuse})
    contents[proxy], proxies[content] = content, proxy
    for key, value in next, content do
      if type(value) == "table" then content[key] = readonly.protect(value) end
    end
  end
  return proxies[content]
end

local function call(builtin, ...)
  local ok, first, second = pcall(builtin, ...)
  if ok then return first, second end
  run.check_caught(first)
  checks.pass_on(first)
end

local function change(builtin, ...)
  if contents[(...)] then error(REFUSAL, 0) end
  return (call(builtin, ...))
end

local function read(builtin, ...)
  local content = contents[(...)]
  if content then return call(builtin, content, select(2, ...)) end
  return call(builtin, ...)
end

function readonly.rawset(...) return (change(rawset, ...)) end
function readonly.setmetatable(...) return (change(setmetatable, ...)) end
function readonly.rawget(...) return (read(rawget, ...)) end

function readonly.insert(...)
  local list = ...
  if select("#", ...) == 2 and type(list) == "table" and not contents[list] then
    insert(...)
  else
    change(insert, ...)
  end
end

function readonly.getmetatable(...)
  -- The metatable of cjson.null is our own affair.
  if type((...)) == "userdata" then return nil end
  local metatable = read(getmetatable, ...)
  return proxies[metatable] or metatable
end

function readonly.next(...)
  local key, value = read(next, ...)
  if key == nil then return nil end
  return key, value
end

function readonly.pairs(...)
  local subject = ...
  if type(subject) ~= "table" then checks.wrong_type("table", 1, ...) end
  return contents[subject] and readonly.next or next, subject, nil
end

return readonly
