-- The functions with which a script catches errors. None of them lets a void (aborted) run continue.
local import = ...
local checks, run = import "checks", import "run"
local catching = {}

local function checked(ok, ...)
  if not ok then run.check_caught((...)) end
  return ok, ...
end

-- Redis' pcall returns the text of an error table, because scripts from before 7.0 expect a string.
local function with_error_text(ok, ...)
  if ok or type((...)) ~= "table" then return ok, ... end
  local text = (...).err
  if checks.as_string(text) then return false, text end
  return false, (...), text
end

function catching.pcall(...)
  checks.any(1, ...)
  return with_error_text(checked(pcall(...)))
end

-- Keeps the errors of a void run, among them lupa's exceptions, from a message handler.
local function shielded(handler)
  return function(problem)
    if not pcall(run.check_caught, problem) and run.state.void then return nil end
    return handler(problem)
  end
end

function catching.xpcall(...)
  checks.any(2, ...)
  local body, handler = ...
  return checked(xpcall(body, type(handler) == "function" and shielded(handler)))
end

function catching.resume(...)
  if type((...)) ~= "thread" then checks.bad_argument(1, "coroutine expected") end
  return checked(coroutine.resume(...))
end

local function results_or_error(ok, ...)
  if ok then return ... end
  if checks.as_string((...)) then checks.fail((...)) end
  error((...), 0)
end

-- Lua's own coroutine.wrap would disguise a lack of memory as an ordinary error.
function catching.wrap(body)
  if type(body) ~= "function" or debug.getinfo(body, "S").what == "C" then
    checks.bad_argument(1, "Lua function expected")
  end
  local thread = coroutine.create(body)
  return function(...) return results_or_error(checked(coroutine.resume(thread, ...))) end
end

-- Handles an error that the script hasn't caught: returns a table with its text, source and line.
catching.describe = shielded(function(problem)
  local text
  if type(problem) == "table" then
    text = checks.as_string(rawget(problem, "err")) or "ERR unknown error"
  else
    text = "ERR " .. tostring(problem)
  end
  local frame = checks.caller(true) or {}
  return {err = text, source = frame.source, line = frame.currentline}
end)

return catching
