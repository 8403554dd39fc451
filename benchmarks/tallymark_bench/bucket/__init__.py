"""Measures the continuous backup: `make bench-bucket`.

run         the command
rates       what the backup costs callers
idle        the requests of an idle server
recovery    the start on an empty folder
buckets     the two buckets of the measurements
seaweed     a real S3 server, which tests use too
proxy       delays and counts a bucket's requests
"""
