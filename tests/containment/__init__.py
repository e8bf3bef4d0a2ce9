"""Damage, failed records, crashed jobs and full disks stay confined to what they concern."""
