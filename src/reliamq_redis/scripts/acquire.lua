-- Take a share, if no other member has it.
-- KEYS: the stream, the share's state, its attempts.
-- ARGV: the group, the member, the milliseconds of the lease.
-- Returns 0 while another member has the share.  Else: the token; 1 if the group had to be made; 1 if the member before
-- died; the last entry that the group fetched; the last entry that a member that died may have been handling; the
-- attempts; the time in milliseconds.
redis.call('HDEL', KEYS[2], '-')  -- a server with full memory runs a script to its end if its first write is allowed
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local state = redis.call('HMGET', KEYS[2], 'member', 'until', 'suspect', 'died', 'renewed')
local holder, till, suspect = state[1], tonumber(state[2] or 0), state[3] or '0-0'
if holder and holder ~= ARGV[2] and till > now then
  local renewed = tonumber(state[5] or 0)
  if renewed > now then  -- the clock has stepped back, which must not prolong the lease
    redis.call('HSET', KEYS[2], 'until', till - (renewed - now), 'renewed', now)
  end
  return {0}
end
local position
for _, info in ipairs(redis.pcall('XINFO', 'GROUPS', KEYS[1])) do  -- an error if there is no stream
  if info[2] == ARGV[1] then
    position = info[8]
  end
end
local anew = position == nil
if anew then
  redis.call('XGROUP', 'CREATE', KEYS[1], ARGV[1], '0', 'MKSTREAM')
  position = '0-0'
end
-- 'died' stays until the member that was told so has written what follows from it
local died = holder and (holder ~= ARGV[2] or state[4] == '1')
if died then
  suspect = position
end
-- From the clock, so that it is larger than tokens that a failover forgot
local token = math.max(now, tonumber(redis.call('HGET', KEYS[2], 'token') or 0) + 1)
redis.call('HSET', KEYS[2], 'member', ARGV[2], 'until', now + ARGV[3], 'renewed', now, 'suspect', suspect,
  'died', died and 1 or 0, 'token', string.format('%.0f', token))
return {token, anew and 1 or 0, died and 1 or 0, position, suspect, redis.call('HGETALL', KEYS[3]), now}
