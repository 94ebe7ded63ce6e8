-- Calls `cmsgpack` and `struct` with generated arguments, and returns a line for each call. ARGV[1] is the seed.

local state = tonumber(ARGV[1]) + 1

-- `math.random` differs between the servers.
local function below(limit)
    state = state * 48271 % 2147483647
    return state % limit
end

local function one_of(all) return all[below(#all) + 1] end

local function number()
    local size = 2 ^ one_of({0, 5, 7, 8, 15, 16, 31, 32, 53, 62})
    return one_of({1, -1}) * size + one_of({-1, 0, 0, 1, 0.5, 0.1})
end

local function text() return string.rep(one_of({"a", "\0", "\255", "7"}), one_of({0, 1, 2, 31, 32, 255, 256})) end

local function value(depth)
    local kind = below(depth < 3 and 7 or 4)
    if kind < 2 then return number() end
    if kind == 2 then return text() end
    if kind == 3 then return one_of({true, false, 1 / 0, 2 ^ 63, -2 ^ 63, 1e300, type, cjson.null}) end
    local all = {}
    for index = 1, one_of(depth == 0 and {0, 1, 3, 15, 16} or {0, 1, 3}) do
        all[kind == 4 and one_of({index, index + 1, -index, index / 2, "k" .. index}) or index] = value(depth + 1)
    end
    return all
end

local function show(shown)
    if type(shown) == "number" then return shown ~= shown and "nan" or string.format("%.17g", shown) end
    if type(shown) ~= "table" then return type(shown) .. " " .. tostring(shown) end
    local all = {}
    for key, inner in pairs(shown) do all[#all + 1] = show(key) .. "=" .. show(inner) end
    table.sort(all)
    return "{" .. table.concat(all, ",") .. "}"
end

local lines = {}

-- Notes the results of a protected call, and returns the first. An error counts without its position and function.
local function note(what, has_ended, ...)
    local results = has_ended and select("#", ...) .. show({...}) or string.match((...), "([^:(]-)%)?$"):gsub("^ ", "")
    lines[#lines + 1] = what .. ": " .. results
    return has_ended and ... or ""
end

local function damaged(bytes)
    local at = below(#bytes + 1)
    return one_of({bytes, bytes:sub(1, at), bytes:sub(1, at) .. string.char(below(256)) .. bytes:sub(at + 2)})
end

local packed = note("pack", pcall(cmsgpack.pack, value(0), nil, value(2)))
note("unpack", pcall(cmsgpack.unpack, packed))
note("unpack damaged", pcall(cmsgpack.unpack, damaged(packed)))
note("unpack_one", pcall(cmsgpack.unpack_one, packed, one_of({0, 1, #packed, #packed + 1})))
note("unpack_limit", pcall(cmsgpack.unpack_limit, packed, below(4), below(2)))

for _ = 1, 5 do
    local format, values = "", {}
    for _ = 1, below(6) do
        local option = one_of({"<", ">", "!", "!2", "!3", " ", "x", "b", "B", "h", "H", "i", "I", "i3", "I5", "I16",
            "l", "L", "T", "f", "d", "s", "c", "c2", "Bc0", "i33", "?"})
        format = format .. option
        if option:find("^[bBhHiIlLTfd]") then values[#values + 1] = option == "Bc0" and below(3) or number() end
        if option:find("[sc]") then values[#values + 1] = text() end
    end
    local bytes = note("pack " .. format, pcall(struct.pack, format, unpack(values)))
    note("size " .. format, pcall(struct.size, format))
    note("unpack " .. format, pcall(struct.unpack, format, damaged(bytes)))
    note("unpack later " .. format, pcall(struct.unpack, format, "abc" .. bytes, 4))
end

return lines
