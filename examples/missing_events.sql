-- Exports the events that a server stored after its last backup to missing.jsonl, so that you can load them after a restore.
--
-- The old data directory's archive contains all of these events except the last few minutes (`archive_interval_seconds`). If the old
-- server still runs, stop the applications, wait that long, and stop the server. Restore the backup, start the new server, and create
-- the metrics that are newer than the backup. Below, set your two paths. Then run these commands, with one --property for each
-- dimension and each other property (`tier=properties.tier`) of your events:
--
--   tallymark --json metrics list > metrics.json
--   duckdb < missing_events.sql
--   tallymark ingest missing.jsonl --metric-column metric --account account --value value --time time_ns --time-unit ns --id id --operation operation --sums count --property region=dimensions.region
--
-- Load the file before applications resend anything: then no event counts twice, however often you load the file. The file contains
-- no loads, grants, voids or amendments; docs/reference/backups.md has the other steps, and ends the restore.
--
-- - An event that is loaded without one of its properties never gets that property, and the application's retry is a conflict.
-- - Ids that were bytes, UUIDs or numbers are strings in the file, so an application's retries of these events aren't recognised.
--   The same holds for an id that the command would trim or normalise: the file has `archived-PARTITION-OFFSET` instead.
-- - The command rejects a row whose string value it would trim or normalise. Send that row's `value_text` with an SDK.
-- - New usage that reused a voided event's id has an id such as `again 1:91` in the file. If the voided event is newer than the
--   backup, an application's retry of the new usage counts twice.
-- - If a metric was deleted and created again under the same code, also filter the rows by `metric_uid`.
-- - For a moment of a continuous backup, `backup` is a file with the output of `tallymark --json cluster restore --at …`.
-- - With `archive_url`, use the statement for `files` from the section on remote storage in docs/reference/archive.md.
SET VARIABLE old_directory = 'old';
SET VARIABLE backup = '/backups/tallymark/backups/00000012.json';
SET VARIABLE left_out = []::VARCHAR[]; -- the codes of deleted metrics
SET VARIABLE stored_before = TIMESTAMP '2200-01-01 00:00:00'; -- in UTC; exports only what the old server had stored by then

SET VARIABLE files = (
    SELECT list(replace(filename, 'MANIFEST.json', f.name))
    FROM (
        SELECT filename, unnest(files) AS f
        FROM read_json(getvariable('old_directory') || '/store/archive/*/MANIFEST.json', filename = true)
    )
);
CREATE TEMP TABLE ends AS
    SELECT p.partition, p."end" FROM (SELECT unnest(partitions) AS p FROM read_json(getvariable('backup')));
CREATE TEMP TABLE metrics AS
    SELECT
        json ->> 'code' AS metric,
        json ->> 'agg_type' AS agg_type,
        coalesce(json ->> 'decimals', json ->> 'scaled', '0')::INTEGER AS decimals,
        nullif(json ->> '$.source.metric', '') AS source
    FROM read_json_objects('metrics.json');
CREATE TEMP VIEW events AS
    FROM (FROM read_parquet(getvariable('files'), union_by_name = true) UNION ALL BY NAME SELECT NULL::VARCHAR AS account_name)
    JOIN ends USING (partition) LEFT JOIN metrics USING (metric)
    WHERE "offset" >= "end" AND append_time_ns < epoch_ns(getvariable('stored_before')) AND NOT starts_with(metric, 'tallymark.');

-- Returns a text that the command reads unchanged, and NULL for any other text.
CREATE TEMP MACRO verbatim(t) AS
    if(t = nfc_normalize(t) AND NOT regexp_matches(t, '^[\pZ\pC]|[\pZ\pC]$') AND t NOT IN ('', 'NULL', 'null', '\N'), t, NULL);

-- The server makes a derived metric's copies again. A copy has no id, and was stored with an equal event of the source metric.
CREATE TEMP MACRO content(e, agg_type) AS (
    e.partition, e.account, e.append_time_ns, e.time_ns,
    if(agg_type = 'COUNT', '', coalesce(e.value_text, e.value::VARCHAR)),
    list_sort(map_entries(json_merge_patch(coalesce(e.dimensions, '{}'), coalesce(e.properties, '{}'))::MAP(VARCHAR, VARCHAR)))
);
CREATE TEMP TABLE copies AS
    SELECT partition, "offset"
    FROM (SELECT *, content(e, agg_type) AS content FROM events e WHERE source IS NOT NULL AND id IS NULL)
    JOIN (
        SELECT m.metric, content(e, m.agg_type) AS content, count(*) AS originals
        FROM events e JOIN metrics m ON m.source = e.metric GROUP BY ALL
    ) USING (metric, content)
    QUALIFY row_number() OVER (PARTITION BY metric, content ORDER BY "offset" DESC) <= originals;

COPY (
    SELECT
        metric, time_ns, operation, value_text,
        -- The command would read the name 1.0 as account 1, and n/a as no account. An account's number is always right.
        coalesce(
            verbatim(if(regexp_full_match(lower(account_name), '[\pN.+e-]+|#?n/a|nan|<na>'), NULL, account_name)), account::VARCHAR
        ) AS account,
        -- The archive has scaled integers, and the command reads units: 150 with two decimals is 150e-2.
        CASE
            WHEN agg_type IS NULL THEN error(format('metrics.json lacks the metric {}: create it and list the metrics again, or add it to left_out', metric))
            WHEN agg_type = 'COUNT' THEN '1'
            WHEN agg_type = 'COUNT_UNIQUE' OR decimals = 0 THEN coalesce(verbatim(value_text), value::VARCHAR)
            ELSE format('{}e-{}', value, decimals)
        END AS value,
        coalesce(verbatim(id), format('archived-{}-{}', partition, "offset")) AS id,
        dimensions::JSON AS dimensions, properties::JSON AS properties
    FROM events ANTI JOIN copies USING (partition, "offset")
    WHERE NOT list_contains(getvariable('left_out'), metric)
        AND starts_with(id, 'amends ') IS NOT true -- a repeated amendment stores its event again
    ORDER BY partition, "offset"
) TO 'missing.jsonl';
