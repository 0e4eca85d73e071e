"""The broker's SQL. Each statement is its own transaction, so that it also works through PgBouncer."""

NOW = "(extract(epoch FROM statement_timestamp()) * 1e6)::bigint"

DURABLE_COMMIT = """
  set_config(
    'synchronous_commit',
    CASE current_setting('synchronous_commit') WHEN 'remote_apply' THEN 'remote_apply' ELSE 'on' END,
    true
  ),
  set_config('client_min_messages', 'warning', true)
"""
"""Makes the commit wait for the disk and for synchronous standbys, and warn if it did not, whatever the defaults."""

COUNT_MISSING_TABLES = """
SELECT num_nulls(to_regclass('reliamq_share'), to_regclass('reliamq_record'), to_regclass('reliamq_note'))
"""

# The partitions are passed in ascending order, so that two batches cannot deadlock
APPEND = f"""
WITH ends AS (
  INSERT INTO reliamq_share AS old
  SELECT $1, share, {NOW} + added, added
  FROM unnest($2::smallint[], $3::bigint[]) AS shares (share, added)
  ON CONFLICT (topic, share) DO UPDATE SET
    last_number = old.last_number + excluded.last_number,
    last_position = greatest(old.last_position + excluded.last_number, excluded.last_position)
  RETURNING share, last_position, last_number
),
stored AS (
  INSERT INTO reliamq_record
  SELECT $1, share, last_position - later, last_number - later, key, attributes, body
  FROM ends
  JOIN unnest($4::smallint[], $5::bigint[], $6::bytea[], $7::text[], $8::bytea[])
    AS records (share, later, key, attributes, body) USING (share)
)
SELECT share, last_position, {DURABLE_COMMIT}
FROM ends
"""

END_POSITIONS = "SELECT topic, share, last_position FROM reliamq_share WHERE topic = ANY ($1::text[])"
NOTIFY = "SELECT pg_notify('reliamq_broker', payload) FROM unnest($1::text[]) AS payload"

# For each requested partition, up to 500 records, ending with the one that reaches its size limit
READ = """
SELECT request.ordinal - 1, position, key, attributes, body
FROM unnest($2::smallint[], $3::bigint[], $4::bigint[]) WITH ORDINALITY AS request (share, after, max_bytes, ordinal)
CROSS JOIN LATERAL (
  SELECT *, sum(size) OVER (ORDER BY position) - size AS before
  FROM (
    SELECT *, length(body) + octet_length(attributes) AS size
    FROM reliamq_record
    WHERE topic = $1 AND share = request.share AND position > request.after
    ORDER BY position
    LIMIT 500
  ) AS next
) AS sized
WHERE before < max_bytes
"""

MEASURE = f"""
SELECT
  request.ordinal - 1,
  coalesce(last_number - number + 1, 0),
  position::float8 / 1e6,
  coalesce(last_position, 0),
  now::float8 / 1e6
FROM (SELECT {NOW} AS now) AS clock
CROSS JOIN unnest($1::text[], $2::smallint[], $3::bigint[]) WITH ORDINALITY AS request (topic, share, after, ordinal)
LEFT JOIN LATERAL (
  SELECT last_position, last_number FROM reliamq_share WHERE topic = request.topic AND share = request.share LIMIT 1
) AS last ON true
LEFT JOIN LATERAL (
  SELECT position, number
  FROM reliamq_record
  WHERE topic = request.topic AND share = request.share AND position > request.after
  ORDER BY position
  LIMIT 1
) AS first ON true
"""

TRIM = """
WITH removed AS (
  DELETE FROM reliamq_record
  WHERE ctid = ANY (ARRAY(
    SELECT ctid
    FROM reliamq_record
    WHERE topic = $1 AND share = $2 AND position <= $3
    ORDER BY position
    LIMIT $4
    FOR UPDATE SKIP LOCKED
  ))
  RETURNING 1
)
SELECT count(*) FROM removed
"""

PATTERNS = """
unnest($1::text[], $2::text[], $3::text[], $4::bigint[]) WITH ORDINALITY AS request (low, high, pattern, most, ordinal)
"""
MATCHING = "FROM reliamq_note WHERE place BETWEEN low AND high AND place LIKE pattern"
NOTES = f"""
SELECT ordinal - 1, place, content, revision
FROM {PATTERNS} CROSS JOIN LATERAL (SELECT * {MATCHING} ORDER BY revision LIMIT most) AS found
"""
COUNT = f"SELECT ordinal - 1, (SELECT count(*) FROM (SELECT {MATCHING} LIMIT most) AS found) FROM {PATTERNS}"
NOTES_AT = """
SELECT ordinal - 1, place, content, revision
FROM unnest($1::text[]) WITH ORDINALITY AS request (wanted, ordinal)
CROSS JOIN LATERAL (SELECT * FROM reliamq_note WHERE place = wanted LIMIT 1) AS found
"""
NOTES_AFTER = """
SELECT place, content, revision
FROM reliamq_note
WHERE place BETWEEN $1 AND $2 AND place LIKE $3 AND place > $4
ORDER BY place
LIMIT $5
"""

# Like positions, revisions are timestamps in microseconds, so they reflect the order of writes and are never reused.
# With a plain equality in the joins, a plan that was made for an empty table would scan the whole index
WRITE = f"""
WITH given AS (
  SELECT *, {NOW} + number AS fresh
  FROM unnest($1::text[], $2::bytea[], $3::bigint[]) WITH ORDINALITY AS given (place, content, wanted, number)
),
changed AS (
  UPDATE reliamq_note AS old
  SET content = given.content, revision = greatest(revision + 1, fresh)
  FROM given
  WHERE old.place = ANY (ARRAY[given.place]) AND revision = wanted AND given.content <> ''
  RETURNING old.place, revision
),
removed AS (
  DELETE FROM reliamq_note AS old
  USING given
  WHERE old.place = ANY (ARRAY[given.place]) AND revision = wanted AND given.content = ''
  RETURNING old.place, revision
),
added AS (
  INSERT INTO reliamq_note
  SELECT place, fresh, content FROM given WHERE wanted = 0 ORDER BY place
  ON CONFLICT DO NOTHING
  RETURNING place, revision
),
replaced AS (
  INSERT INTO reliamq_note AS old
  SELECT place, fresh, content FROM given WHERE wanted IS NULL ORDER BY place
  ON CONFLICT (place) DO UPDATE SET
    content = excluded.content,
    revision = greatest(old.revision + 1, excluded.revision)
  RETURNING place, revision
)
SELECT *, {DURABLE_COMMIT}
FROM (TABLE changed UNION ALL TABLE removed UNION ALL TABLE added UNION ALL TABLE replaced) AS done
"""

# Replaces unrelated notes. It skips locked rows, so that it cannot deadlock, and one group cannot block the others.
# For each note it returns the new revision, if any, and whether the note had the wanted revision at the start.
REPLACE_UNLOCKED = f"""
WITH given AS (
  SELECT *
  FROM unnest($1::text[], $2::bytea[], $3::bigint[]) WITH ORDINALITY AS given (place, content, wanted, number)
),
locked AS MATERIALIZED (
  SELECT given.*
  FROM given
  CROSS JOIN LATERAL (
    SELECT FROM reliamq_note WHERE place = given.place AND revision = wanted FOR NO KEY UPDATE SKIP LOCKED
  ) AS note
),
changed AS (
  UPDATE reliamq_note AS old
  SET content = locked.content, revision = greatest(revision + 1, {NOW} + number)
  FROM locked
  WHERE old.place = ANY (ARRAY[locked.place]) AND revision = wanted
  RETURNING number, revision
)
SELECT revision, wanted = (SELECT revision FROM reliamq_note WHERE place = given.place), {DURABLE_COMMIT}
FROM given LEFT JOIN changed USING (number)
ORDER BY number
"""
