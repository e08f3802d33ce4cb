// Serves the console from its sources, and forwards its calls to a member. Each reload of the page
// bundles it again, which is much faster than rebuilding balsa.
//
//   npm run dev -- http://127.0.0.1:2379

import { createServer, request } from "node:http";
import { extname } from "node:path";
import { bundle } from "./build.mjs";

const member = process.argv[2] ?? "http://127.0.0.1:2379";
const types = { ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml" };
let files = new Map();

const server = createServer(async (incoming, response) => {
  const { url, method, headers } = incoming;
  const name = url.replace("/console/", "");
  if (url === "/console/") {
    files = await bundle().catch(() => files);
    response.setHeader("content-type", "text/html; charset=utf-8");
    response.end(String(files.get("index.html")).replace("{{mode}}", "read-write"));
  } else if (files.has(name)) {
    response.setHeader("content-type", types[extname(name)] ?? "text/plain");
    response.end(files.get(name));
  } else {
    const forwarded = request(member + url, { method, headers }, (reply) =>
      reply.pipe(response.writeHead(reply.statusCode, reply.headers)),
    );
    incoming.pipe(forwarded.on("error", () => response.destroy()));
    response.on("close", () => forwarded.destroy());
  }
});
server.listen(8379, "127.0.0.1", () => console.log("http://127.0.0.1:8379/console/"));
