# Tallymark on Render: a Blueprint for one instance with a disk. docs/guides/deploy.md has the steps.
# Written from Render's documents, and not run on Render.
#
# A service with a disk has one instance, which Render stops before it starts the next.
services:
  - type: web
    name: tallymark
    runtime: docker
    plan: starter # 512 MB; the free plan has no disks
    region: oregon # choose your application's region
    dockerfilePath: ./deploy/compose/Dockerfile
    dockerContext: .
    healthCheckPath: /healthz # Render restarts by this path, and a long recovery fails /readyz
    disk:
      name: tallymark
      mountPath: /var/lib/tallymark
      sizeGB: 5
    envVars:
      - key: PORT
        value: "7080"
      # Render passes variables to the build. The server takes over the disk, and then runs as user 10001.
      - key: START_USER
        value: root
      # Render asks for these two when you create the Blueprint.
      - key: TALLYMARK_ADMIN_KEY
        sync: false
      - key: TALLYMARK_CLUSTER_SECRET
        sync: false
