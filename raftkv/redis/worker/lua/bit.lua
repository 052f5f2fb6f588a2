-- The library `bit` (Lua BitOp 1.0.2): operations on 32 bits, whose results are signed.
local import = ...
local checks = import "checks"
local floor, frexp, abs, select = math.floor, math.frexp, math.abs, select
local bit = {}

local RANGE = 2 ^ 32
-- Adding this rounds a number to an integer, and leaves that in the lowest bits of the sum's mantissa.
local ROUNDER = 2 ^ 52 + 2 ^ 51

-- Returns the argument at a position as 32 bits without a sign. Infinity and NaN count as 0.
local function unsigned(...)
  local bits = abs((frexp(checks.number(...) + ROUNDER))) * 2 ^ 53 % RANGE
  return bits == bits and bits or 0
end

local function signed(bits)
  return (bits + RANGE / 2) % RANGE - RANGE / 2
end

-- AND[a][b] is the conjunction of two numbers of four bits.
local AND = {}
for a = 0, 15 do
  AND[a] = {[0] = 0}
  for b = 1, 15 do AND[a][b] = 2 * AND[floor(a / 2)][floor(b / 2)] + a * b % 2 end
end

local function conjunction(a, b)
  local result, weight = 0, 1
  while a > 0 and b > 0 do
    local low_a, low_b = a % 16, b % 16
    result, weight, a, b = result + weight * AND[low_a][low_b], weight * 16, (a - low_a) / 16, (b - low_b) / 16
  end
  return result
end

local function folding(combine)
  return function(...)
    local bits = unsigned(1, ...)
    for position = select("#", ...), 2, -1 do bits = combine(bits, unsigned(position, ...)) end
    return signed(bits)
  end
end

bit.band = folding(conjunction)
bit.bor = folding(function(a, b) return a + b - conjunction(a, b) end)
bit.bxor = folding(function(a, b) return a + b - 2 * conjunction(a, b) end)

-- `shift` gets the distance as a power of two.
local function shifting(shift)
  return function(...) return signed(shift(unsigned(1, ...), 2 ^ (unsigned(2, ...) % 32))) end
end

bit.lshift = shifting(function(bits, factor) return bits * factor % RANGE end)
bit.rshift = shifting(function(bits, factor) return floor(bits / factor) end)
bit.arshift = shifting(function(bits, factor) return floor(signed(bits) / factor) end)
bit.rol = shifting(function(bits, factor) return bits * factor % RANGE + floor(bits * factor / RANGE) end)
bit.ror = shifting(function(bits, factor) return floor(bits / factor) + bits % factor * RANGE / factor end)

function bit.tobit(...) return signed(unsigned(1, ...)) end
function bit.bnot(...) return signed(-1 - unsigned(1, ...)) end

function bit.bswap(...)
  local bits, swapped = unsigned(1, ...), 0
  for _ = 1, 4 do swapped, bits = swapped * 256 + bits % 256, floor(bits / 256) end
  return signed(swapped)
end

function bit.tohex(...)
  local bits, width = unsigned(1, ...), select("#", ...) < 2 and 8 or signed(unsigned(2, ...))
  return (width < 0 and "%08X" or "%08x"):format(bits):sub(9 - math.min(abs(width), 8))
end

return bit
