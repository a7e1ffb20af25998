-- Builds the scripts' environment, once for each interpreter.
--
-- Scripts see only what is listed here, through read-only views. A function of Lua's C library is exposed directly
-- only if it cannot write to a table or catch an error, and its work is linear in the memory that the script holds.
-- Loops over a script's callbacks are written in Lua, so that the instruction hook fires in them.
--
-- Lua names a function in an error message after the variable that holds it, so the originals keep their names.

local native, host_slot = ...
local caught, charge, note_missing = native.sandbox.caught, native.sandbox.charge, native.sandbox.note_missing
local error, next, pairs, pcall, rawget, rawset = error, next, pairs, pcall, rawget, rawset
local select, setfenv, setmetatable, tonumber, type = select, setfenv, setmetatable, tonumber, type
local collectgarbage, loadstring, unpack = collectgarbage, loadstring, unpack
local concat, insert, remove, sort = table.concat, table.insert, table.remove, table.sort
local create, resume, sub, modf = coroutine.create, coroutine.resume, string.sub, math.modf

local READ_ONLY = "Attempt to modify a readonly table"
local RESULTS_MAX = 8000 -- The capacity of a C function's stack.
local SHIFT_MAX = 65536 -- The longest array whose items are moved in C.
local INT_MAX = 2 ^ 31 - 1

local function expect(value, kind, position, name)
  if type(value) ~= kind then
    local why = kind .. " expected, got " .. type(value)
    error("bad argument #" .. position .. " to '" .. name .. "' (" .. why .. ")")
  end
end

local function integer(value, position, name)
  local number = tonumber(value or false)
  if not number then expect(value, "number", position, name) end
  return (modf(number))
end

local function pick(source, names)
  local picked = {}
  for name in string.gmatch(names, "%S+") do picked[name] = assert(source[name]) end
  return picked
end

-- Read-only views. A view is an empty table; `contents` maps it to the table that it shows.

local contents = {}
local function reject() error(READ_ONLY) end
local function view(content, metatable_view)
  local metatable = { __index = content, __newindex = reject, __metatable = metatable_view or false }
  local result = setmetatable({}, metatable)
  contents[result] = content
  return result
end
local hidden_metatable = view({})

-- `missing` maps a library to the set of its names that only Redis has.

local missing = {}
local function note_lookup(library, name, raises)
  local names = missing[library]
  if names and names[name] then note_missing(raises) end
end

local globals = pick(_G, "_VERSION assert error getmetatable ipairs rawequal select tonumber tostring type")
local environment = view(globals, hidden_metatable)
globals._G = environment

local function view_next(t, key) return next(contents[t] or t, key) end
globals.next = view_next
function globals.pairs(t)
  if contents[t] then return view_next, t, nil end
  return pairs(t)
end
function globals.rawget(t, key)
  if contents[t] then note_lookup(contents[t], key, false) end
  return rawget(contents[t] or t, key)
end
function globals.rawset(t, ...)
  if contents[t] then reject() end
  return rawset(t, ...)
end
function globals.setmetatable(t, ...)
  if contents[t] then reject() end
  return setmetatable(t, ...)
end

-- Catching errors. `caught` raises again if the run is halted.

local function settle(wants_text, is_ok, ...)
  if is_ok then return true, ... end
  return false, caught((...), wants_text)
end
function globals.pcall(...) return settle(true, pcall(...)) end

-- The handler runs after unwinding: Lua would run it with the hook disabled if the hook raised the error.
local function handle(handler, is_ok, ...)
  if is_ok then return true, ... end
  local _, result = settle(false, pcall(handler, (...)))
  return false, result
end
function globals.xpcall(body, handler) return handle(handler, settle(false, pcall(body))) end

local function propagate(is_ok, ...)
  if is_ok then return ... end
  error((...), 0)
end
local coroutines = pick(coroutine, "running status yield")
-- A coroutine counts its own instructions, and may end before its first check.
function coroutines.create(body)
  charge(native.sandbox.HOOK_INSTRUCTIONS)
  return create(body)
end
function coroutines.resume(...) return settle(false, resume(...)) end
function coroutines.wrap(body)
  local thread = coroutines.create(body)
  return function(...) return propagate(settle(false, resume(thread, ...))) end
end

-- Loading code. The chunk name is fixed, because the parser relies on its caller to keep the name alive.

local CODE_BYTES_MAX = native.sandbox.SCRIPT_BYTES_MAX
local function load_text(code)
  expect(code, "string", 1, "loadstring")
  if #code > CODE_BYTES_MAX then return nil, "the chunk is longer than " .. CODE_BYTES_MAX .. " bytes" end
  if sub(code, 1, 1) == "\27" then return nil, "attempt to load a binary chunk" end
  charge(#code)
  local chunk, message = loadstring(code, "=loadstring")
  if not chunk then return nil, caught(message, true) end
  return setfenv(chunk, environment)
end
globals.loadstring = load_text
function globals.load(reader)
  expect(reader, "function", 1, "load")
  local code = ""
  while #code <= CODE_BYTES_MAX do
    local is_ok, piece = settle(true, pcall(reader))
    if not is_ok then return nil, piece end
    if piece == nil or piece == "" then break end
    if type(piece) ~= "string" then return nil, "reader function must return a string" end
    code = code .. piece
  end
  return load_text(code)
end

-- The collector's settings and statistics outlive a run, so scripts can neither change nor read them.
function globals.collectgarbage(option)
  if option == nil or option == "collect" or option == "step" then
    collectgarbage()
    charge(0)
  end
  return option == "step" or 0
end
function globals.gcinfo() return 0 end

function globals.unpack(t, first, last)
  expect(t, "table", 1, "unpack")
  -- Arguments take up the C function's stack too, so fewer of them allow more results.
  if first == nil and last == nil then return unpack(t) end
  first = first == nil and 1 or integer(first, 2, "unpack")
  last = last == nil and #t or integer(last, 3, "unpack")
  if first > last then return end
  if not (last - first < RESULTS_MAX) then error("too many results to unpack") end
  if first > -INT_MAX and last < INT_MAX then return unpack(t, first, last) end
  -- The C function would overflow.
  local items = {}
  for offset = 0, last - first do items[offset + 1] = rawget(t, first + offset) end
  return unpack(items, 1, last - first + 1)
end

-- Tables. A sparse table can have a length of billions, so long or unusual shifts are done in Lua.

local tables = pick(table, "getn maxn")
function tables.concat(...)
  charge(0)
  return concat(...)
end
function tables.insert(t, ...)
  if contents[t] then reject() end
  if select("#", ...) ~= 2 then return insert(t, ...) end
  expect(t, "table", 1, "insert")
  local position, value = ...
  position = integer(position, 2, "insert")
  if position >= 1 and position <= SHIFT_MAX and #t <= SHIFT_MAX then return insert(t, position, value) end
  for index = #t, position, -1 do rawset(t, index + 1, rawget(t, index)) end
  rawset(t, position, value)
end
function tables.remove(t, position)
  if contents[t] then reject() end
  if position == nil or type(t) ~= "table" or #t <= SHIFT_MAX then return remove(t, position) end
  local length = #t
  position = integer(position, 2, "remove")
  if not (position >= 1 and position <= length) then return end
  local value = rawget(t, position)
  for index = position, length - 1 do rawset(t, index, rawget(t, index + 1)) end
  rawset(t, length, nil)
  return value
end
local function ascending(a, b) return a < b end
function tables.sort(t, is_less)
  if contents[t] then reject() end
  expect(t, "table", 1, "sort")
  if #t >= INT_MAX / 2 then error("bad argument #1 to 'sort' (array too big)") end
  if is_less == nil then return sort(t, ascending) end
  expect(is_less, "function", 2, "sort")
  return sort(t, function(a, b) return is_less(a, b) end)
end
function tables.foreach(t, visit)
  for key, value in view_next, t do
    local result = visit(key, value)
    if result ~= nil then return result end
  end
end
function tables.foreachi(t, visit)
  expect(t, "table", 1, "foreachi")
  for index = 1, #t do
    local result = visit(index, rawget(t, index))
    if result ~= nil then return result end
  end
end

-- Each argument of these functions may be the same huge string, which is parsed as a number every time.

local function charge_strings(...)
  local values, bytes = { ... }, 0
  for index = 1, select("#", ...) do
    if type(values[index]) == "string" then bytes = bytes + #values[index] end
  end
  charge(bytes / 16)
end
local strings = pick(string, "byte len lower reverse sub upper")
local maths = pick(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 mod
  modf pi pow rad sin sinh sqrt tan tanh]])
do
  local char, format, max, min, FEW = string.char, string.format, math.max, math.min, 4
  function strings.char(...) if select("#", ...) > FEW then charge_strings(...) end return char(...) end
  function strings.format(...) if select("#", ...) > FEW then charge_strings(...) end return format(...) end
  function maths.max(...) if select("#", ...) > FEW then charge_strings(...) end return max(...) end
  function maths.min(...) if select("#", ...) > FEW then charge_strings(...) end return min(...) end
end

-- Patterns. `scan` returns the bounds of the next match and its captures, or the whole match if there are none.

local scan, substitute = native.sandbox.scan, native.sandbox.substitute
local function text(value, position, name)
  if type(value) == "number" then return value .. "" end
  expect(value, "string", position, name)
  return value
end
function strings.gmatch(subject, pattern)
  subject, pattern = text(subject, 1, "gmatch"), text(pattern, 2, "gmatch")
  local from = 0
  local function advance(first, last, ...)
    if not first then return end
    from = last < first and last + 1 or last
    return ...
  end
  return function() return advance(scan(subject, pattern, from, false)) end
end
strings.gfind = strings.gmatch

local function replacement(replace, first, last, ...)
  if not first then return end
  if type(replace) == "table" then return first, last, replace[(...)] end
  return first, last, (replace(...))
end
function strings.gsub(subject, pattern, replace, count_max)
  if type(replace) ~= "function" and type(replace) ~= "table" then
    return substitute(subject, pattern, replace, count_max)
  end
  subject, pattern = text(subject, 1, "gsub"), text(pattern, 2, "gsub")
  count_max = count_max == nil and INT_MAX or integer(count_max, 4, "gsub")
  if count_max > 1 and sub(pattern, 1, 1) == "^" then count_max = 1 end
  local pieces, count, copied, from = {}, 0, 0, 0
  while count < count_max do
    local first, last, value = replacement(replace, scan(subject, pattern, from, true))
    if not first then break end
    count, from = count + 1, last < first and last + 1 or last
    if value then
      local kind = type(value)
      if kind ~= "string" and kind ~= "number" then error("invalid replacement value (a " .. kind .. ")") end
      pieces[#pieces + 1] = sub(subject, copied + 1, first - 1) .. value
      copied = last
    end
  end
  pieces[#pieces + 1] = sub(subject, copied + 1)
  return concat(pieces), count
end

-- Functions with any number of arguments or results pass them in a table, because mlua can hold only about 8,000
-- values at once.

local function packing(f) return function(...) return f({ ... }, select("#", ...)) end end
local function spread(items, count)
  if count >= RESULTS_MAX then error("too many results to unpack") end
  return unpack(items, 1, count)
end
local function spreading(f) return function(...) return spread(f(...)) end end

local redis, bit, cmsgpack, struct = native.redis, native.bit, native.cmsgpack, native.struct
function redis.call(...) return host_slot[1]({ ... }, select("#", ...), true) end
function redis.pcall(...) return host_slot[1]({ ... }, select("#", ...), false) end
redis.log, redis.sha1hex = packing(redis.log), packing(redis.sha1hex)
bit.band, bit.bor, bit.bxor = packing(bit.band), packing(bit.bor), packing(bit.bxor)
cmsgpack.pack, struct.pack = packing(cmsgpack.pack), packing(struct.pack)
cmsgpack.unpack, cmsgpack.unpack_one = spreading(cmsgpack.unpack), spreading(cmsgpack.unpack_one)
cmsgpack.unpack_limit, struct.unpack = spreading(cmsgpack.unpack_limit), spreading(struct.unpack)
for name, f in pairs(native.string) do strings[name] = f end
for name, f in pairs(native.math) do maths[name] = f end

for name, library in pairs({
  bit = bit, cjson = native.cjson, cmsgpack = cmsgpack, coroutine = coroutines, math = maths, redis = redis,
  string = strings, struct = struct, table = tables,
}) do
  globals[name] = view(library, hidden_metatable)
end
globals.server = globals.redis -- Valkey's name for the library.

local string_metatable = getmetatable("")
string_metatable.__index = strings
string_metatable.__metatable = view({ __index = globals.string }, hidden_metatable)

for library_name, names in pairs(native.sandbox.MISSING) do
  local library = contents[globals[library_name]]
  missing[library] = {}
  for name in string.gmatch(names, "%S+") do missing[library][name] = true end
  setmetatable(library, { __index = function(_, name) note_lookup(library, name, false) end })
end

setmetatable(globals, {
  __index = function(_, name)
    note_lookup(globals, name, true)
    if type(name) ~= "string" then name = type(name) end
    error("Script attempted to access nonexistent global variable '" .. name .. "'", 2)
  end,
})
return globals, environment
