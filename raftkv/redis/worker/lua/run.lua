-- Holds the state of the current run. All calls into Python go through this module.
--
-- A run is void (aborted) once Python raises an exception or memory runs out. Every function that catches errors calls
-- `check_caught`, so that a void run ends whatever the script does.
local import = ...
local host = import "host"

-- Everything that a script can set is kept in `state`, which is replaced after each run.
local run = {state = {}}

local VOID = "the script run was aborted"

-- Calls one of Python's services, and returns its result.
function run.ask(service, ...)
  if not run.state.void then
    local result = host[service](...)
    if result ~= nil then return result end
    run.state.void = true
  end
  error(VOID, 0)
end

-- Raises an error again if the caught one is not for a script to handle.
function run.check_caught(problem)
  if run.state.void then error(VOID, 0) end
  -- The only userdata that Lua's runtime raises is an exception of lupa, when Python has no memory for an argument.
  if problem == "not enough memory" or (type(problem) == "userdata" and getmetatable(problem)) then
    run.ask("out_of_memory")
  end
end

return run
