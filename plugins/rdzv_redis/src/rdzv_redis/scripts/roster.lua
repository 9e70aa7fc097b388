-- KEYS live nodes tombstones log; ARGV seen ('' for none)
-- Returns {version, milliseconds until a record expires (-1: none)} if the version is `seen`; else also
-- {.., .., base ('' if complete), {id, "<seq> <arrival> <record>", ...}, gone ids, withdrawn ids}.
local live, nodes, tombstones, log = unpack(KEYS)
local seen = ARGV[1]

local function split(entry)
  return string.match(entry, '^(%d+) (.*)$')
end

local function seq_of(stored)
  return string.match(stored, '^%d+')
end

local expired = redis.call('ZRANGEBYSCORE', live, '-inf', text(now))
if #expired > 0 then
  local ids = {}
  for _, entry in ipairs(expired) do
    local seq, id = split(entry)
    local stored = redis.call('HGET', nodes, 'node:' .. id)
    if stored and seq_of(stored) == seq then redis.call('HDEL', nodes, 'node:' .. id) end
    redis.call('ZREM', live, entry)
    ids[#ids + 1] = id
  end
  local ends = math.max(redis.call('PTTL', live), redis.call('PTTL', nodes))
  changed(live, nodes, log, '-', ids, function(key) -- a reader does not prolong a run
    if redis.call('PTTL', key) == -1 then expire(key, math.max(ends, 60000)) end
  end)
end

local function record_of(seq, id)
  local stored = redis.call('HGET', nodes, 'node:' .. id)
  if stored and seq_of(stored) == seq then return stored end
  return nil
end

local version = redis.call('HGET', nodes, 'version') or '0'
local first = redis.call('ZRANGE', live, 0, 0, 'WITHSCORES')
local wait = first[2] and text(math.max(tonumber(first[2]) - now, 0)) or '-1'
if seen == version then return {version, wait} end

local records, gone, withdrawn, base = {}, {}, {}, ''
if seen ~= '' and redis.call('ZCOUNT', log, seen, seen) > 0 then
  base = seen
  local done = {}
  for _, entry in ipairs(redis.call('ZRANGEBYSCORE', log, '(' .. seen, '+inf')) do
    local what, id = string.match(entry, '^%d+ ([-+=.])(.*)$')
    if not done[id] then
      done[id] = true
      local stored = redis.call('HGET', nodes, 'node:' .. id)
      if stored and redis.call('ZSCORE', live, seq_of(stored) .. ' ' .. id) then
        records[#records + 1] = id
        records[#records + 1] = stored
      elseif what == '=' or what == '-' then
        gone[#gone + 1] = id -- a node that joined and left after `seen` is not in it
      end
    end
  end
else
  for _, entry in ipairs(redis.call('ZRANGE', live, 0, -1)) do
    local seq, id = split(entry)
    local stored = record_of(seq, id)
    if stored then
      records[#records + 1] = id
      records[#records + 1] = stored
    end
  end
end

local tombs = redis.call('HGETALL', tombstones)
for i = 1, #tombs, 2 do
  if tombstone(tombstones, tombs[i]) then
    withdrawn[#withdrawn + 1] = tombs[i]
  else
    redis.call('HDEL', tombstones, tombs[i])
  end
end
return {version, wait, base, records, gone, withdrawn}
