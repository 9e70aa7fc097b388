-- What all scripts share. The stored data:
--
-- * Times are the server's (TIME), in whole milliseconds. Clients' clocks are never used.
-- * `live` is a sorted set of "<seq> <id>", scored by the time at which the record expires.
-- * `nodes` is a hash. "node:<id>" holds "<seq> <arrival> <record>"; `version`, `arrival`, `leader` and `lease` belong
--   to the run.
-- * `gone` is a hash of tombstones: id -> "<seq> <expires>".
-- * `log` is a sorted set of "<version> <what><id>", scored by version. A node joined (+), changed (=), left (-), or
--   withdrew without a record (.). Without the log, a reader gets the complete roster instead of the changes.
-- * `register` is a hash: `state`, `token` ("<count>.<write id>"), and `keep` (milliseconds) once a leader has set it.
--   From set_state_for until the next write it also has `group` and `readers`.
--
-- A version is the server's time of the change in microseconds, or the last version plus one if that is higher. So no
-- version repeats after the server has lost its data or restored a snapshot.
--
-- A script returns 0 for a missing value. For `false` and `nil`, Kvrocks sends a reply that redis-py cannot read.
--
-- Redis does not undo a script that fails halfway. So a key gets its expiry right after the write that may create it.

local clock, now, from
local publish -- the command that sends a message
local unsent -- why a message was not sent

-- Runs before each script.
local function start(publish_command)
  publish, unsent = publish_command, nil
  clock = redis.call('TIME')
  now = clock[1] * 1000 + math.floor(clock[2] / 1000)
  from = now + 1 -- `now` is rounded down. TTLs count from here, so that none is too short.
end

-- Returns whether a client got it. A user without rights to channels can still write. The nodes then poll.
local function notify(channel, message)
  local sent = redis.pcall(publish, channel, message)
  if type(sent) == 'table' then unsent = sent.err end
  return type(sent) == 'number' and sent > 0
end

-- At maxmemory, Redis refuses a script only if its first write needs memory. This write needs none, and changes
-- nothing. It does for scripts what the flag allow-oom does for functions, and Redis 6 understands it too.
local function allow_oom(nodes)
  redis.call('HDEL', nodes, '')
end

-- Lua writes numbers above 10^14 as 1.0e+15.
local function text(number)
  return string.format('%.0f', number)
end

-- Compares sequence numbers as decimal text: a double cannot hold all of them exactly.
local function above(a, b)
  if #a ~= #b then return #a > #b end
  return a > b
end

-- PEXPIRE also counts from a time that is rounded down.
local function expire(key, ms)
  redis.call('PEXPIRE', key, text(ms + 1))
end

local function expire_no_earlier(key, ms)
  if redis.call('PTTL', key) < ms then expire(key, ms) end
end

-- The time at which a record expires; nil if there is none or it has expired.
local function alive_until(live, nodes, seq, id)
  local ends = redis.call('ZSCORE', live, seq .. ' ' .. id)
  if not ends or tonumber(ends) <= now then return nil end
  local stored = redis.call('HGET', nodes, 'node:' .. id)
  if not stored or string.match(stored, '^%d+') ~= seq then return nil end
  return tonumber(ends)
end

local function tombstone(tombstones, id)
  local stored = redis.call('HGET', tombstones, id)
  if not stored then return nil end
  local seq, ends = string.match(stored, '^(%d+) (%d+)$')
  if tonumber(ends) <= now then return nil end
  return seq
end

local function version_after(before)
  return text(math.max(tonumber(before or '0') + 1, clock[1] * 1000000 + clock[2]))
end

-- With a longer log, the complete roster would be the shorter answer.
local function shorten(log, live)
  redis.call('ZREMRANGEBYRANK', log, '0', text(-(redis.call('ZCARD', live) + 65)))
end

-- Nodes have gone: set a new version, and notify the leader. `keep` sets the expiry of a key.
local function changed(live, nodes, log, what, ids, keep)
  local before = redis.call('HGET', nodes, 'version')
  if not before then redis.call('DEL', log) end -- it belongs to a roster that was lost
  local version = version_after(before)
  redis.call('HSET', nodes, 'version', version)
  if not before then keep(nodes) end
  for _, id in ipairs(ids) do
    redis.call('ZADD', log, version, version .. ' ' .. what .. id)
  end
  keep(log)
  shorten(log, live)
  notify(live, version)
end

-- Returns a function that keeps a key of the roster for about four TTLs. Of many nodes, only a few write that.
local function keeper(ttl)
  return function(key, left)
    if (left or redis.call('PTTL', key)) < 3.9 * ttl then expire(key, 4 * ttl) end
  end
end

-- Takes, keeps or gives up the leader lease. Returns whether `id` leads, and how many milliseconds remain.
-- `held` is {leader, lease}, if the caller has read them.
local function lease(nodes, register, id, ttl, lead, held)
  held = held or redis.call('HMGET', nodes, 'leader', 'lease')
  local ends = tonumber(held[2] or '0')
  local vacant = ends <= now
  local mine = held[1] == id and not vacant
  if lead and (mine or vacant) then
    redis.call('HSET', nodes, 'leader', id, 'lease', text(from + ttl))
    return 1, ttl
  elseif mine then
    redis.call('HDEL', nodes, 'leader', 'lease')
    notify(register, '')
    return 0, 0
  elseif vacant then
    return 0, 0
  end
  return 0, math.max(ends - from, 1)
end

local function answer(known, leads, remaining, register)
  return {known, leads, text(remaining), redis.call('HGET', register, 'token') or 0, unsent}
end

-- Returns {1, token} if it was written; else {0, token, state}, or {0} if the register is empty.
local function compare_and_set(register, state, expected, write_id)
  local held = redis.call('HMGET', register, 'token', 'keep')
  local token = held[1] or ''
  -- The register may hold this write already: its answer was lost, or it was quiet until the replicas had it.
  if string.match(token, '%.(.*)$') ~= write_id then
    if token ~= expected then
      if token == '' then return {0} end
      return {0, token, redis.call('HGET', register, 'state') or 0}
    end
    token = text(tonumber(string.match(token, '^%d+') or '0') + 1) .. '.' .. write_id
    redis.call('HSET', register, 'state', state, 'token', token)
  end
  expire(register, tonumber(held[2] or '900000'))
  return {1, token}
end
