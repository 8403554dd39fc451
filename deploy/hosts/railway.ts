// Tallymark on Railway: one service with a volume. docs/guides/deploy.md has the commands.
// Written from Railway's documents, and not run on Railway.
//
// The file describes a whole project. Apply it to a new project, because Railway removes what the file lacks.
import { defineRailway, preserve, project, service, volume } from "railway/iac";

const region = "us-west2"; // choose your application's region

export default defineRailway(() => {
  const data = volume("tallymark-data", { region, sizeMB: 5000 });
  const server = service("tallymark", {
    replicas: { [region]: 1 },
    healthcheck: "/readyz",
    volumeMounts: { "/var/lib/tallymark": data },
    deploy: { sleepApplication: false, restartPolicyType: "ALWAYS" },
    env: {
      PORT: "7080",
      RAILWAY_DOCKERFILE_PATH: "deploy/compose/Dockerfile",
      RAILWAY_RUN_UID: "0", // the server takes over the volume, and then runs as user 10001
      RAILWAY_DEPLOYMENT_DRAINING_SECONDS: "30", // from SIGTERM to SIGKILL; the default is 0
      TALLYMARK_ADMIN_KEY: preserve(),
      TALLYMARK_CLUSTER_SECRET: preserve(),
    },
  });
  return project("tallymark", { resources: [server, data] });
});
