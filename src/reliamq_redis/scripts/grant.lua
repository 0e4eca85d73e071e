-- Grant a lease, unless somebody else has it or its effect is done.
-- KEYS: the lease.
-- ARGV: its milliseconds, the milliseconds for which it is remembered after its end, the name of this claim, the names
-- of earlier claims whose answers were lost: nobody works with a lease that was granted to one of these.
-- Returns 'granted' and the token; 'busy' and for how many milliseconds; 'done' and the kept result.
-- A token is the time in milliseconds, or one more than the last token if that is not less.  So it is larger than every
-- token before it, also than those that a failover has forgotten.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local state = redis.call('HMGET', KEYS[1], 'token', 'until', 'claim', 'done', 'result', 'renewed')
if state[4] then
  redis.call('HSET', KEYS[1], 'done', 1)  -- changes nothing; but WAIT waits only for writes of its own connection
  return {'done', state[5]}
end
local left = tonumber(state[2] or 0) - now
local renewed = tonumber(state[6] or 0)
if left > 0 and renewed > now then  -- the clock has stepped back, which must not prolong the lease
  left = left - (renewed - now)
  redis.call('HSET', KEYS[1], 'until', now + left, 'renewed', now)
end
for place = 4, #ARGV do
  if ARGV[place] == state[3] then
    left = 0
  end
end
if left > 0 then
  return {'busy', left}
end
local token = math.max(now, tonumber(state[1] or 0) + 1)
redis.call('HSET', KEYS[1], 'token', token, 'until', now + ARGV[1], 'renewed', now, 'claim', ARGV[3])
redis.call('PEXPIRE', KEYS[1], ARGV[1] + ARGV[2])
return {'granted', token}
