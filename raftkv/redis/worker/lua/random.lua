-- math.random and math.randomseed, with POSIX's generator lrand48, so that a seed gives the same numbers as in Redis.
--
-- A run that sets no seed starts at a random state. Redis continues from the previous script's state, but then
-- all our workers would produce the same numbers.
local import = ...
local checks, run = import "checks", import "run"
local floor = math.floor
local random = {}

-- The state and the multiplier are split into halves of 24 bits, whose products a double holds exactly.
local HALF = 2 ^ 24
local MULTIPLIER_HIGH, MULTIPLIER_LOW, INCREMENT, SEED_LOW = 0x5DE, 0xECE66D, 0xB, 0x330E
local RESULT_MAX = 2 ^ 31 - 1

local function next_fraction()
  local state = run.state.random or run.ask("random_48_bits")
  local high, low = floor(state / HALF), state % HALF
  state = ((high * MULTIPLIER_LOW + low * MULTIPLIER_HIGH) % HALF * HALF + low * MULTIPLIER_LOW + INCREMENT) % 2 ^ 48
  run.state.random = state
  return floor(state / 2 ^ 17) % RESULT_MAX / RESULT_MAX
end

function random.random(...)
  local fraction, count = next_fraction(), select("#", ...)
  if count == 0 then return fraction end
  if count > 2 then checks.fail("wrong number of arguments") end
  local lowest, highest = count == 2 and checks.int32(1, ...) or 1, checks.int32(count, ...)
  if lowest > highest then checks.bad_argument(count, "interval is empty") end
  return floor(fraction * (highest - lowest + 1)) + lowest
end

function random.randomseed(...)
  run.state.random = checks.int32(1, ...) % 2 ^ 32 * 2 ^ 16 + SEED_LOW
end

return random
