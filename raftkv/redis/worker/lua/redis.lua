-- The library `redis`. Its errors are tables with the field `err`, and their texts are those of Redis.
local import = ...
local checks, run, from_resp = import "checks", import "run", import "from_resp"
local type, select = type, select

local redis = {
  REDIS_VERSION = "7.0.15", REDIS_VERSION_NUM = 0x07000f,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
}

local function refusal(text)
  return {err = "ERR " .. text}
end

local function demand(condition, text)
  if not condition then error(refusal(text)) end
end

local function whole(value)
  return checks.to_int64(tonumber(value) or 0)
end

-- Returns the arguments as a list of strings, or nil and an error.
local function words_of(...)
  local words, count = {...}, select("#", ...)
  if count == 0 then return nil, refusal("Please specify at least one argument for this redis lib call") end
  for index = 1, count do
    local kind = type(words[index])
    if kind == "number" then
      words[index] = ("%.17g"):format(words[index])
    elseif kind ~= "string" then
      return nil, refusal("Lua redis lib command arguments must be strings or integers")
    end
  end
  return words
end

-- A command may have more words than one call of unpack returns, so they go to Python in batches.
local BATCH_WORDS = 1000

-- Sends all batches but the last. Returns the position of the last one, and its words.
local function last_batch(words)
  local first = 1
  while #words - first >= BATCH_WORDS do
    run.ask("words", first, unpack(words, first, first + BATCH_WORDS - 1))
    first = first + BATCH_WORDS
  end
  return first, unpack(words, first)
end

function redis.pcall(...)
  local words, problem = words_of(...)
  if not words then return problem end
  return (from_resp(run.ask("command", run.state.resp3 == true, last_batch(words)), 1))
end

function redis.call(...)
  local reply = redis.pcall(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end

function redis.acl_check_cmd(...)
  local words, problem = words_of(...)
  if not words then error(problem) end
  demand(run.ask("is_command", words[1]), "Invalid command passed to redis.acl_check_cmd()")
  return run.ask("is_allowed", last_batch(words))
end

function redis.sha1hex(...)
  demand(select("#", ...) == 1, "wrong number of arguments")
  return run.ask("sha1hex", checks.as_string(...) or "")
end

local function of_one_string(build)
  return function(...)
    if select("#", ...) ~= 1 or type(...) ~= "string" then return refusal("wrong number or type of arguments") end
    return build(...)
  end
end

redis.status_reply = of_one_string(function(text) return {ok = text} end)

redis.error_reply = of_one_string(function(text)
  text = text:match("^%-?(%Z*)")
  local code, message = text:match("^([^ ]*) (.*)")
  return {err = (code or "ERR") .. " " .. (message or text):match("^[\r\n]*(.-)[\r\n]*$")}
end)

function redis.log(level, ...)
  demand(select("#", ...) > 0, "redis.log() requires two arguments or more.")
  demand(tonumber(level), "First argument must be a number (log level).")
  level = whole(level)
  demand(level >= redis.LOG_DEBUG and level <= redis.LOG_WARNING, "Invalid debug level.")
  local values, texts = {...}, {}
  for index = 1, select("#", ...) do texts[#texts + 1] = checks.as_string(values[index]) end
  run.ask("log", level, table.concat(texts, " "))
end

function redis.setresp(...)
  demand(select("#", ...) == 1, "redis.setresp() requires one argument.")
  local version = whole(...)
  demand(version == 2 or version == 3, "RESP version must be 2 or 3.")
  run.state.resp3 = version == 3
end

-- Every write is replicated, whatever the script asks for. Clients then read what they would read from Redis' primary.
function redis.set_repl(...)
  demand(select("#", ...) == 1, "redis.set_repl() requires two arguments.")
  local flags = whole(...)
  demand(flags >= redis.REPL_NONE and flags <= redis.REPL_ALL,
    "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.")
end

function redis.replicate_commands() return true end

-- These two answer as Redis does outside its debugger.
function redis.breakpoint() return false end
function redis.debug() end

return redis
