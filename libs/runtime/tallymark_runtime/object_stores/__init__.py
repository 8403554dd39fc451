"""Storage targets for backups and archives: folders, buckets and HDFS."""
