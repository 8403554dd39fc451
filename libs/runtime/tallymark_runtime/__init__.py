"""Infrastructure shared by all server roles: networking, authentication, the coordinator, disks, object stores and telemetry."""
