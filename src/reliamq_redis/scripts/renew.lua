-- Renew or release a lease, unless a later lease was granted or its effect is done.
-- This also restores a lease that was lost in a failover.
-- KEYS: the lease.
-- ARGV: the fencing token, the lease in milliseconds ('0' releases it), how many milliseconds to keep the record after
-- it expires.
-- Returns 1 on success, otherwise 0.
local state = redis.call('HMGET', KEYS[1], 'token', 'done')
if state[2] or tonumber(state[1] or 0) > tonumber(ARGV[1]) then
  return 0
end
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
redis.call('HSET', KEYS[1], 'token', ARGV[1], 'until', now + ARGV[2], 'renewed', now)
redis.call('PEXPIRE', KEYS[1], ARGV[2] + ARGV[3])
return 1
