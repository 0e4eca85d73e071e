-- Grant a lease, unless another caller holds it or its effect is done.
-- KEYS: the lease.
-- ARGV: the lease in milliseconds; how many milliseconds to keep the record after it expires; the id of this request;
-- the ids of earlier requests whose replies were lost. A lease granted to one of those is unused, and is taken over.
-- Returns {'granted', token}, {'busy', milliseconds left} or {'done', result}.
-- The fencing token is the time in milliseconds, or the previous token plus one if that is larger. It therefore exceeds
-- every earlier token, including those lost in a failover.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local state = redis.call('HMGET', KEYS[1], 'token', 'until', 'claim', 'done', 'result', 'renewed')
if state[4] then
  redis.call('HSET', KEYS[1], 'done', 1)  -- a no-op write, because WAIT covers only writes of its own connection
  return {'done', state[5]}
end
local left = tonumber(state[2] or 0) - now
local renewed = tonumber(state[6] or 0)
if left > 0 and renewed > now then  -- the clock stepped back, which must not extend the lease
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
