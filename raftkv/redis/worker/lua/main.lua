-- Loads the other modules, and returns the three functions that interpreter.py calls.
local sources, host, memory_bytes_max, reply_bytes_max = ...

-- All modules share this file's chunk name, by which checks.lua tells their stack frames from a script's.
local CHUNK_NAME = debug.getinfo(1, "S").source
local modules = {host = host}

local function import(name)
  modules[name] = modules[name] or assert(loadstring(sources[name], CHUNK_NAME))(import)
  return modules[name]
end

local run, sandbox, catching, checks = import "run", import "sandbox", import "catching", import "checks"
local from_resp, to_resp = import "from_resp", import "to_resp"

-- Lua 5.1 doesn't collect garbage when an allocation fails, so no script may inherit much of it.
local GARBAGE_KIB_MAX = memory_bytes_max / 1024 / 16
local live_kib = 0

local function clean_up()
  sandbox.set_arguments(nil, nil)
  if run.state.collector_used then
    collectgarbage("setpause", 200)
    collectgarbage("setstepmul", 200)
    collectgarbage("restart")
  end
  run.state = {}
  if collectgarbage("count") > live_kib + GARBAGE_KIB_MAX then
    collectgarbage()
    live_kib = collectgarbage("count")
  end
end

-- Returns the script's bytecode, or nil and the compiler's message.
local function compile(source)
  clean_up()
  local script, problem = sandbox.compile(source, "@user_script")
  return script and string.dump(script), problem
end

local function load_bytecode(code)
  local script, problem = loadstring(code)
  run.check_caught(problem)
  return setfenv(assert(script, problem), sandbox.globals)
end

local function error_reply(problem, sha)
  if type(problem) ~= "table" then
    return {err = ("ERR Error running script %s, %.100s"):format(sha, tostring(problem))}
  end
  local place = problem.source and (" script: %s, on %s:%d."):format(sha, problem.source, problem.line)
  return {err = checks.c_string(problem.err) .. (place or "")}
end

local function answer(arguments, script, sha, resp3)
  sandbox.set_arguments(unpack((from_resp(arguments, 1))))
  local ok, result = xpcall(script, catching.describe)
  if not ok then
    run.check_caught(result)
    result = error_reply(result, sha)
  end
  return to_resp(result, resp3, reply_bytes_max)
end

-- Runs a script and emits its reply. Returns whether the reply is within the limit. A void run raises an error.
local function execute(...)
  local ok, result = pcall(answer, ...)
  clean_up()
  if not ok then
    run.check_caught(result)
    error(result, 0)
  end
  return result
end

return compile, load_bytecode, execute
