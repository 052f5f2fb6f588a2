-- Reads JSON as cjson does: strings are bytes, numbers are what C's strtod takes, and a zero byte ends the text.
local import = ...
local checks = import "checks"
local match, sub, char, floor, tonumber = string.match, string.sub, string.char, math.floor, tonumber

local PUNCTUATION = {
  ["{"] = "T_OBJ_BEGIN", ["}"] = "T_OBJ_END", ["["] = "T_ARR_BEGIN", ["]"] = "T_ARR_END",
  [":"] = "T_COLON", [","] = "T_COMMA", [""] = "T_END", ["\0"] = "T_END",
}
local SCALARS = {T_STRING = true, T_NUMBER = true, T_BOOLEAN = true, T_NULL = true}
local ESCAPED = {['"'] = '"', ["\\"] = "\\", ["/"] = "/", b = "\b", f = "\f", n = "\n", r = "\r", t = "\t"}

local function utf8(code)
  if code < 0x80 then return char(code) end
  local tail, room = "", 0x40
  while code >= room do
    tail, code, room = char(0x80 + code % 0x40) .. tail, floor(code / 0x40), room / 2
  end
  return char(0x100 - 2 * room + code) .. tail
end

-- Returns the bytes for one \u escape or a pair of surrogates, and the position behind it. Returns nil for a bad one.
local function unicode_escape(text, at)
  local high, low = match(text, "^\\u([dD][89abAB]%x%x)\\u([dD][c-fC-F]%x%x)", at)
  if high then return utf8(0x10000 + tonumber(high, 16) % 0x400 * 0x400 + tonumber(low, 16) % 0x400), at + 12 end
  local code = tonumber(match(text, "^\\u(%x%x%x%x)", at) or "", 16)
  if code and (code < 0xD800 or code > 0xDFFF) then return utf8(code), at + 6 end
end

-- Each scanner returns the token's kind, its start, the position behind it, and its value.
-- For a bad token it returns the problem and its position.

local function scan_string(text, start)
  local at, pieces = start + 1, nil
  while true do
    local plain, stop, mark = match(text, '^([^"\\%z]*)()(.?)', at)
    if mark == '"' then return "T_STRING", start, stop + 1, pieces and table.concat(pieces) .. plain or plain end
    if mark ~= "\\" then return "unexpected end of string", stop end
    local letter, meant = sub(text, stop + 1, stop + 1), nil
    if letter == "u" then meant, at = unicode_escape(text, stop) else meant, at = ESCAPED[letter], stop + 2 end
    if not meant then return letter == "u" and "invalid unicode escape code" or "invalid escape code", stop end
    pieces = pieces or {}
    pieces[#pieces + 1] = plain .. meant
  end
end

-- Returns the position behind the longest number without a sign at `at`, or nil if there is none.
local function number_end(text, at)
  if match(text, "^0[xX]%.?%x", at) then
    at = match(text, "^..%x*%.?%x*()", at)
    return match(text, "^[pP][+-]?%d+()", at) or at
  elseif match(text, "^%.?%d", at) then
    at = match(text, "^%d*%.?%d*()", at)
    return match(text, "^[eE][+-]?%d+()", at) or at
  end
  local word = sub(text, at, at + 7):lower()
  word = match(word, "^infinity") or match(word, "^inf") or match(word, "^nan")
  return word and at + #word
end

local function scan_number(text, start, settings)
  local sign, at = match(text, "^([+-]?)()", start)
  local behind = number_end(text, at)
  local allowed = settings.decode_invalid or not (sign == "+" or match(text, "^%a", at) or match(text, "^0[xX%d]", at))
  if behind and allowed and sub(text, start, start) ~= "." then
    return "T_NUMBER", start, behind, tonumber(sub(text, start, behind - 1))
  end
  local numeric = match(text, settings.decode_invalid and "^[%d+-]" or "^[%d-]", start)
  return numeric and "invalid number" or "invalid token", start
end

local function scan(text, at, settings)
  local start, first = match(text, "^[ \t\r\n]*()(.?)", at)
  if PUNCTUATION[first] then return PUNCTUATION[first], start, start + 1 end
  if first == '"' then return scan_string(text, start) end
  if first == "t" and match(text, "^true", start) then return "T_BOOLEAN", start, start + 4, true end
  if first == "f" and match(text, "^false", start) then return "T_BOOLEAN", start, start + 5, false end
  if first == "n" and match(text, "^null", start) then return "T_NULL", start, start + 4, settings.null end
  return scan_number(text, start, settings)
end

return function(text, settings)
  if #text >= 2 and match(text, "^.?%z") then checks.fail("JSON parser does not support UTF-16 or UTF-32") end
  local kind, start, behind, value = scan(text, 1, settings)

  -- Returns the value of the current token, which must be of the wanted kind, and moves on to the next.
  local function take(wanted, description)
    if kind ~= wanted then
      checks.fail(("Expected %s but found %s at character %d"):format(description, kind, start))
    end
    local taken = value
    kind, start, behind, value = scan(text, behind, settings)
    return taken
  end

  local function parse(depth)
    local is_object = kind == "T_OBJ_BEGIN"
    if not is_object and kind ~= "T_ARR_BEGIN" then return take(SCALARS[kind] and kind, "value") end
    if depth > settings.decode_depth then
      checks.fail(("Found too many nested data structures (%d) at character %d"):format(depth, start))
    end
    take(kind)
    local result, count, closing = {}, 0, is_object and "T_OBJ_END" or "T_ARR_END"
    while kind ~= closing do
      if count > 0 then take("T_COMMA", is_object and "comma or object end" or "comma or array end") end
      count = count + 1
      local key = count
      if is_object then
        key = take("T_STRING", "object key string")
        take("T_COLON", "colon")
      end
      result[key] = parse(depth + 1)
    end
    take(closing)
    return result
  end

  local result = parse(1)
  take("T_END", "the end")
  return result
end
