"""Infrastructure of all roles: networking, keys, the coordinator, disks, object stores and telemetry."""
