-- All that a script can use. This returns a function that makes the global variables of one run, and the metatable of
-- its strings. They are copies, so no run sees what another one did. The interpreter's own are out of its reach.
--
-- The clock is checked at each call of a function. So a function of the interpreter may be listed if the time of one
-- call is at most proportional to the script's memory. The others are replaced below.

local call, protected_call, status_reply, error_reply, most_arguments = ...

local function only(library, names)
    local chosen = {}
    for name in names:gmatch("%S+") do chosen[name] = library[name] end
    return chosen
end

-- `pcall` is missing, because it could catch the error that ends a script.
local allowed = only(_G, [[_VERSION assert error gcinfo getmetatable ipairs next pairs rawequal rawget rawset select
    setmetatable tonumber tostring type]])
allowed.table = only(table, "concat foreach foreachi getn maxn setn")
allowed.math = only(math, [[abs acos asin atan atan2 ceil cos cosh deg exp floor fmod frexp huge ldexp log log10 max min
    mod modf pi pow rad random randomseed sin sinh sqrt tan tanh]])
allowed.string = only(string, "byte char format len lower reverse sub upper")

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

-- The node can't take thousands of arguments at once. One too many is enough for it to refuse the command.
local function limited(command)
    return function(...)
        if select("#", ...) <= most_arguments then return command(...) end
        return command(unpack({ ... }, 1, most_arguments + 1))
    end
end

allowed.redis = {
    call = limited(call), pcall = limited(protected_call), status_reply = status_reply, error_reply = error_reply,
}

-- The source of a constructor that copies a table with the tables in it. It is several times as fast as a loop.
local function copy(original, path)
    local fields = {}
    for name, value in pairs(original) do
        local from = path .. "." .. name
        fields[#fields + 1] = name .. " = " .. (type(value) == "table" and copy(value, from) or from)
    end
    return "{" .. table.concat(fields, ", ") .. "}"
end

local copied = loadstring("local allowed = ... return " .. copy(allowed, "allowed"), "=library")

return function()
    local globals = copied(allowed)
    globals._G = globals
    return globals, { __index = globals.string }
end
