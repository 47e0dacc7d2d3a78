// Plans a spec, applies it, and waits until every node runs it.
import { readFileSync } from "node:fs";
import { join } from "node:path";

import { createClient } from "@connectrpc/connect";
import { createGrpcTransport } from "@connectrpc/connect-node";

import { Admin, type FleetStatus } from "./gen/hafleet/v1/admin_pb.js";

const readIdentityFile = (name: string) => readFileSync(join(process.env.IDENTITY ?? "", name));
const transport = createGrpcTransport({
  baseUrl: `https://${process.env.ENDPOINT}`,
  nodeOptions: { ca: readIdentityFile("ca.pem"), cert: readIdentityFile("cert.pem"), key: readIdentityFile("key.pem") },
});
const admin = createClient(Admin, transport);
const spec = readFileSync(process.argv[2], "utf8");

const plan = await admin.planSpec({ spec });
for (const node of plan.nodes) {
  console.log(`${node.nodeId}: ${node.change} (${node.reason})`);
}

const response = await admin.applySpec({ spec, comment: "from TypeScript" });
const revision = response.revision?.revision ?? "";

const allNodesUpdated = (status: FleetStatus) => status.nodes.every((node) => node.apply?.runningRevision === revision);
for await (const status of admin.watchStatus({}, { timeoutMs: 60_000 })) {
  if (allNodesUpdated(status)) {
    console.log(`${status.nodes.length} nodes run ${revision}`);
    break;
  }
}
process.exit(0);
