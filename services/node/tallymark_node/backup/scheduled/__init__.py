"""Scheduled full backups: `backup_url` with several processes, or in a cluster.

    service    checks the settings and the bucket at a start
    scheduler  elects one node, which takes the backups
    ownership  makes the cluster the bucket's only writer

Verification and expiry are those of the continuous backup.
"""
