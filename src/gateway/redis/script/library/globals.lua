-- All that a script can use. Each run gets copies of these tables, so no run sees what another one did. The
-- interpreter's own are out of its reach.
--
-- The clock is checked at each call of a function. So a function of the interpreter may be listed if the time of one
-- call is at most proportional to the script's memory. The others are replaced below, or in Rust.
--
-- The methods of strings belong to the running script, so this file never calls one.

local native = ...

local function only(library, names)
    local chosen = {}
    for name in string.gmatch(names, "%S+") do chosen[name] = library[name] end
    return chosen
end

local allowed = only(_G, [[_VERSION assert error gcinfo getmetatable ipairs next pairs rawequal rawget rawset select
    setmetatable tonumber tostring type]])
allowed.table = only(table, "concat foreach foreachi getn maxn setn")
allowed.math = only(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min
    mod modf pi pow rad sin sinh sqrt tan tanh]])
allowed.math.random, allowed.math.randomseed = native.random, native.randomseed
allowed.string = only(string, "byte char format len lower reverse sub upper")
allowed.string.find, allowed.string.match, allowed.string.rep = native.find, native.match, native.rep
allowed.bit, allowed.cjson, allowed.redis = native.bit, native.cjson, native.redis
allowed.cmsgpack, allowed.struct = native.cmsgpack, native.struct

-- This raises the end of the script's time or memory again, and returns other errors as the script should see them.
local caught = native.caught

local function packed(...) return {count = select("#", ...), ...} end
local function apply(work, ...) return packed(work(...)) end

-- A protected call, with its error as `handler` returns it. Lua's own functions add their status to the results without
-- a check of the stack, so they get only one.
local function protected(handler, ...)
    local has_ended, result = pcall(apply, ...)
    if has_ended then return true, unpack(result, 1, result.count) end
    return false, (handler(caught(result)))
end

-- As in Redis 7, `pcall` returns the error of a command as a string, and `xpcall` hands it over as a table.
local function text_of(why)
    return type(why) == "table" and type(rawget(why, "err")) == "string" and why.err or why
end

function allowed.pcall(...)
    return protected(text_of, ...)
end

-- Lua's own `xpcall` would run the handler inside the check of the clock, where nothing can stop it.
function allowed.xpcall(work, handler)
    return protected(function(why)
        local has_ended, result = protected(text_of, handler, why)
        if has_ended then return result end
        return "error in error handling"
    end, work)
end

local search, expand, sub = native.search, native.expand, string.sub

-- Where the search goes on after a match. It moves by one character after an empty one.
local function after(first, last)
    return last < first and first + 1 or last + 1
end

function allowed.string.gmatch(text, pattern)
    local from = 1
    text, pattern = sub(text, 1), sub(pattern, 1)
    -- Here, `^` is an ordinary character.
    if sub(pattern, 1, 1) == "^" then pattern = "%" .. pattern end
    local function captures(first, last, ...)
        if not first then return end
        from = after(first, last)
        return ...
    end
    return function() return captures(search(text, pattern, from)) end
end

-- The loop is in Lua, so that the result counts as the script's memory while a function of the script runs.
function allowed.string.gsub(text, pattern, replacement, most)
    local kind, pieces, count, from, rest = type(replacement), {}, 0, 1, 1
    if kind ~= "string" and kind ~= "number" and kind ~= "table" and kind ~= "function" then
        error("bad argument #3 to 'gsub' (string/function/table expected)", 2)
    end
    text, most = sub(text, 1), math.floor(most or math.huge)
    if sub(pattern, 1, 1) == "^" then most = math.min(most, 1) end
    local is_plain = kind == "number" or kind == "string" and not string.find(replacement, "%", 1, true)
    local function replace(first, last, ...)
        if not first then return false end
        local new
        if is_plain then
            new = replacement
        elseif kind == "string" then
            new = expand(replacement, sub(text, first, last), ...)
        elseif kind == "table" then
            new = replacement[(...)]
        else
            new = replacement(...)
        end
        if new then
            if not is_plain and type(new) ~= "string" and type(new) ~= "number" then
                error("invalid replacement value (a " .. type(new) .. ")", 3)
            end
            pieces[#pieces + 1], rest = sub(text, rest, first - 1) .. new, last + 1
        end
        count, from = count + 1, after(first, last)
        return true
    end
    while count < most and replace(search(text, pattern, from)) do end
    return table.concat(pieces) .. sub(text, rest), count
end

-- A position in a table. The interpreter's functions overflow with larger ones.
local function position(given)
    local at = tonumber(given)
    if not (at and -2 ^ 30 < at and at < 2 ^ 30) then
        error("a position in a table is a number between -2^30 and 2^30", 3)
    end
    return at < 0 and at + -at % 1 or at - at % 1
end

function allowed.unpack(all, first, last)
    return unpack(all, first and position(first), position(last or #all))
end

-- A table with 30 values can have a length of a billion, and the originals of these two move that many.
function allowed.table.insert(all, ...)
    if select("#", ...) ~= 2 then return table.insert(all, ...) end
    local at, value = position((...)), select(2, ...)
    for i = #all, at, -1 do all[i + 1] = all[i] end
    all[at] = value
end

function allowed.table.remove(all, at)
    if at == nil then return table.remove(all) end
    local at, last = position(at), #all
    if at < 1 or at > last then return end
    local removed = rawget(all, at)
    if getmetatable(all) == nil then
        for i = at, last - 1 do all[i] = all[i + 1] end
    else
        for i = at, last - 1 do rawset(all, i, rawget(all, i + 1)) end
    end
    rawset(all, last, nil)
    return removed
end

-- With a function that compares, the clock is checked at each comparison.
local function less(a, b) return a < b end

function allowed.table.sort(all, before)
    table.sort(all, before or less)
end

-- The source of a constructor that copies a table with the tables in it. It is several times as fast as a loop.
local function copy(original, path)
    local fields = {}
    for name, value in pairs(original) do
        local from = path .. "." .. name
        fields[#fields + 1] = name .. " = " .. (type(value) == "table" and copy(value, from) or from)
    end
    return "{" .. table.concat(fields, ", ") .. "}"
end

local function copier(original)
    return loadstring("local original = ... return " .. copy(original, "original"), "=library")
end

-- Most scripts use none of these libraries, so only those that can reach one get a copy of it.
local optional = {}
for name, library in pairs(only(allowed, "bit cjson cmsgpack math struct table")) do
    local copied = copier(library)
    optional[name], allowed[name] = function() return copied(library) end, nil
end

local copied = copier(allowed)

-- Redis or Valkey has these global variables. They are nil here, so that a script can test for them and do without.
local lacking = {collectgarbage = true, coroutine = true, load = true, loadstring = true, os = true}

-- The metatable of a run's global variables. As in Redis, it is an error to read one that doesn't exist, because its
-- name is most likely misspelt. One that the script has set exists, even if its value is nil.
local function strict()
    local assigned = {}
    return {
        __index = function(_, name)
            if assigned[name] or lacking[name] then return nil end
            error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
        end,
        __newindex = function(globals, name, value)
            rawset(globals, name, value)
            assigned[name] = true
        end,
    }
end

-- Takes a compiled script with its source, and returns a function that begins a run. That returns the script, its new
-- global variables, and the metatable of its strings.
return function(script, source)
    -- A script reaches a global variable only by its name, or through `_G`.
    local needed, needs_all = {}, string.find(source, "_G", 1, true)
    for name, new in pairs(optional) do
        if needs_all or string.find(source, name, 1, true) then needed[name] = new end
    end
    local function first_result() return (script()) end
    return function()
        local globals = copied(allowed)
        for name, new in next, needed do globals[name] = new() end
        -- `server` is Valkey's name.
        globals._G, globals.server = globals, globals.redis
        setfenv(script, setmetatable(globals, strict()))
        return first_result, globals, { __index = globals.string }
    end
end
