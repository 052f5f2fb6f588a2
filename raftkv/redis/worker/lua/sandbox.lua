-- Builds the globals that a script sees. A script can access only what is listed here.
--
-- getfenv, setfenv and newproxy are missing, as in Redis since the fix of CVE-2025-46818. So no script can access the
-- real globals, change a cached script, or leave a finalizer behind that runs during another script.
local import = ...
local checks, run, readonly, catching = import "checks", import "run", import "readonly", import "catching"
local sandbox = {}

-- This is LUAI_MAXCSTACK, the number of values that a C function can hold.
local STACK_SLOTS = 8000

-- Compiles source text into a function with the sandbox's globals. Returns nil and a message if it can't.
function sandbox.compile(source, name)
  -- Lua takes what begins with an escape for bytecode. Behind a blank, the escape is a syntax error.
  if source:byte() == 27 then source = " " .. source end
  -- The parser doesn't protect the name from the collector (CVE-2025-49844), so exactly that string is passed.
  local compiled, problem = loadstring(source, checks.c_string(name))
  if compiled then return setfenv(compiled, sandbox.globals) end
  run.check_caught(problem)
  return nil, problem
end

local function load_string(...)
  local source = checks.string(1, ...)
  return sandbox.compile(source, select(2, ...) == nil and source or checks.string(2, ...))
end

-- Reads all pieces first, so that no code of the script runs in the middle of the parser.
local function load_pieces(...)
  local reader, name = ...
  name = name == nil and "=(load)" or checks.string(2, ...)
  if type(reader) ~= "function" then checks.wrong_type("function", 1, ...) end
  local pieces = {}
  while true do
    local ok, piece = catching.pcall(reader)
    if not ok then return nil, piece end
    if piece == nil or piece == "" then return sandbox.compile(table.concat(pieces), name) end
    if not checks.as_string(piece) then return nil, "reader function must return a string" end
    pieces[#pieces + 1] = piece
  end
end

-- Lua's own unpack overflows on a huge range (CVE-2025-46817).
local function bounded_unpack(...)
  local list, first, last = ...
  if type(list) ~= "table" then checks.wrong_type("table", 1, ...) end
  first = first == nil and 1 or checks.int32(2, ...)
  last = last == nil and #list or checks.int32(3, ...)
  if last - first + 1 + select("#", ...) > STACK_SLOTS then checks.fail("too many results to unpack") end
  return unpack(...)
end

local function collect_garbage(...)
  run.state.collector_used = true
  local ok, result = catching.pcall(collectgarbage, ...)
  if not ok then checks.pass_on(result) end
  return result
end

local function copy(library, replacements)
  local result = {}
  for name, value in pairs(library) do result[name] = replacements[name] or value end
  return result
end

local globals = {
  _VERSION = _VERSION, assert = assert, error = error, gcinfo = gcinfo, ipairs = ipairs, rawequal = rawequal,
  select = select, tonumber = tonumber, tostring = tostring, type = type,

  collectgarbage = collect_garbage, load = load_pieces, loadstring = load_string, unpack = bounded_unpack,
  pcall = catching.pcall, xpcall = catching.xpcall, __redis__err__handler = catching.describe,
  getmetatable = readonly.getmetatable, setmetatable = readonly.setmetatable, next = readonly.next,
  pairs = readonly.pairs, rawget = readonly.rawget, rawset = readonly.rawset,

  string = string,
  coroutine = copy(coroutine, {resume = catching.resume, wrap = catching.wrap}),
  math = copy(math, import "random"),
  table = copy(table, {insert = readonly.insert}),
  redis = import "redis", cjson = import "cjson", cmsgpack = import "cmsgpack", struct = import "struct",
  bit = import "bit",
}
globals._G = globals

setmetatable(globals, {
  __index = function(_, name)
    if not checks.as_string(name) then
      checks.fail("Second argument to luaProtectedTableError must be a string or number")
    end
    checks.fail("Script attempted to access nonexistent global variable '" .. name .. "'")
  end,
})

sandbox.globals = readonly.protect(globals)
readonly.protect(getmetatable(globals))
readonly.protect(getmetatable(""))

function sandbox.set_arguments(keys, arguments)
  globals.KEYS, globals.ARGV = keys, arguments
end

return sandbox
