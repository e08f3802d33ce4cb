// Starts members and kvctl as processes, on ports of 127.0.0.1 that no other test uses.

import { type ChildProcess, execFileSync, spawn } from "node:child_process";
import { randomInt } from "node:crypto";
import { createSocket } from "node:dgram";
import { once } from "node:events";
import { mkdtempSync, openSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { connect } from "node:net";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { expect } from "@playwright/test";

/** The directory with `balsa` and `kvctl`. */
const BINARIES = resolve(process.env.BALSA_BINARIES ?? "../target/debug");

/** Whether to run the long forms, and the tests with the tag `@long`. */
export const LONG = !!process.env.CONSOLE_LONG;

/** Enough for three members, which `balsa dev` places ten ports apart. */
const SANDBOX_PORTS = 30;

export interface Setup {
  members?: number;
  flags?: string[];
  /** Adds the users `root` and `ann`, whose password is `pw`. `ann` may read and write `team/a/`. */
  hasUsers?: boolean;
  /** Requires a client certificate. kvctl gets one for `root`. */
  hasTls?: boolean;
  /** Makes the cluster a standby, restored from this snapshot. */
  standbyFrom?: string;
}

/** Processes, ports and a directory, which `stop` removes. */
export class Sandbox {
  readonly directory = mkdtempSync(join(tmpdir(), "console-test-"));
  private readonly children: ChildProcess[] = [];
  private readonly reservation = createSocket("udp4");

  /** Reserves a block of ports as tests/testkit/src/ports.rs does, and returns the first one. */
  async reservePorts() {
    for (let attempt = 0; attempt < 1000; attempt++) {
      const block = 100 * randomInt(100, 327);
      const ports = Array.from({ length: SANDBOX_PORTS }, (_, index) => block + 1 + index);
      if ((await Promise.all(ports.map(isListening))).includes(true)) continue;

      const bound = succeeds(once(this.reservation, "listening"));
      this.reservation.bind(block, "127.0.0.1");
      if (await bound) return ports[0];
    }
    throw new Error("all ports are reserved");
  }

  spawn(program: string, args: string[], log = program) {
    const stderr = openSync(join(this.directory, `${log}.log`), "a");
    const child = spawn(join(BINARIES, program), args, {
      cwd: this.directory,
      stdio: ["pipe", "pipe", stderr],
    });
    this.children.push(child);
    return child;
  }

  /** Starts a program, and returns the first link to a console that it prints. */
  async link(program: string, args: string[]): Promise<string> {
    let output = "";
    this.spawn(program, args).stdout!.on("data", (data) => (output += data));
    const link = () => output.match(/(http:\S+\/console[^\s,]*)[\s,]/)?.[1];
    await expect.poll(link).toBeDefined();
    return link()!;
  }

  /** Kills the process that was started last. */
  killLast() {
    return kill(this.children.at(-1)!, "SIGKILL");
  }

  async stop() {
    // `balsa dev` must get the chance to stop its members.
    for (const child of this.children)
      await kill(child, child.spawnargs[1] === "dev" ? "SIGTERM" : "SIGKILL");
    this.reservation.close();
    rmSync(this.directory, { recursive: true });
  }
}

export class Cluster extends Sandbox {
  readonly names: string[];
  private readonly members = new Map<string, ChildProcess>();
  private firstPort = 0;
  private credentials: string[] = [];

  private constructor(private readonly setup: Setup) {
    super();
    this.names = Array.from({ length: setup.members ?? 3 }, (_, index) => `n${index + 1}`);
  }

  static async start(setup: Setup = {}) {
    const cluster = new Cluster(setup);
    try {
      await cluster.bootstrap();
    } catch (error) {
      await cluster.stop();
      throw error;
    }
    return cluster;
  }

  private async bootstrap() {
    this.firstPort = await this.reservePorts();
    if (this.setup.hasTls) this.issueCertificates();
    const { standbyFrom } = this.setup;
    for (const name of this.names) {
      if (standbyFrom) this.balsa("restore", standbyFrom, "--standby", ...this.identity(name));
      this.restart(name);
    }
    if (standbyFrom) return expect(() => this.kvctl("standby", "status")).toPass();
    await expect.poll(() => this.kvctl("member", "list").toString()).not.toContain("unstarted");
    if (!this.setup.hasUsers) return;
    for (const line of [
      "user add root:pw",
      "user grant-role root root",
      "user add ann:pw",
      "role add team-a",
      "role grant-permission team-a --prefix readwrite team/a/",
      "user grant-role ann team-a",
      "auth enable",
    ])
      this.kvctl(...line.split(" "));
    if (!this.setup.hasTls) this.credentials = ["--user=root:pw"];
  }

  url(name = "n1") {
    return `${this.setup.hasTls ? "https" : "http"}://127.0.0.1:${this.port(name)}`;
  }

  restart(name: string, ...flags: string[]) {
    const tls = [
      "--client-cert-auth",
      "--trusted-ca-file=ca.crt",
      "--cert-file=member.crt",
      "--key-file=member.key",
    ];
    const args = [
      ...this.identity(name),
      `--listen-client-urls=${this.url(name)}`,
      `--advertise-client-urls=${this.url(name)}`,
      `--listen-peer-urls=${this.peerUrl(name)}`,
      "--bcrypt-cost=4",
      "--disk-reserve-bytes=0",
      "--stop-with-stdin",
      ...(this.setup.hasTls ? tls : []),
      ...(this.setup.flags ?? []),
      ...flags,
    ];
    this.members.set(name, this.spawn("balsa", args, name));
  }

  kill(name: string) {
    return kill(this.members.get(name)!, "SIGKILL");
  }

  /** Replaces a member's data by a backup, and waits until it serves again. */
  async restore(name: string, backup: string) {
    await this.kill(name);
    this.balsa("restore", backup, "--data-dir=restored", ...this.identity(name));
    this.restart(name, "--data-dir=restored");
    await expect(() => this.revision()).toPass();
  }

  /** The CPU time that a member has used, in seconds. */
  cpuSeconds(name: string) {
    const fields = readFileSync(`/proc/${this.members.get(name)!.pid}/stat`, "utf8").split(" ");
    return (Number(fields[13]) + Number(fields[14])) / 100;
  }

  /** Freezes a member, whose connections stay open. Returns what wakes it. */
  hang(name: string) {
    const member = this.members.get(name)!;
    member.kill("SIGSTOP");
    return () => member.kill("SIGCONT");
  }

  /** The client URL and the peer URL of a member that does not exist yet. */
  spareUrls() {
    const port = this.firstPort + 2 * this.names.length;
    return [port, port + 1].map((port) => `http://127.0.0.1:${port}`);
  }

  /** A port for `kvctl console`. */
  get sparePort() {
    return this.firstPort + SANDBOX_PORTS - 1;
  }

  /** Lets a member run for a fifth of the time, as a CPU quota would. Returns what ends that. */
  throttle(name: string) {
    const member = this.members.get(name)!;
    let ticks = 0;
    const timer = setInterval(() => member.kill(ticks++ % 5 ? "SIGSTOP" : "SIGCONT"), 80);
    timer.unref();
    return () => {
      clearInterval(timer);
      member.kill("SIGCONT");
    };
  }

  /** Runs kvctl as `root`, and returns its output. */
  kvctl(...args: string[]): Buffer {
    const options = { cwd: this.directory, maxBuffer: 1 << 30, stdio: "pipe" as const };
    return execFileSync(join(BINARIES, "kvctl"), [...this.kvctlFlags(), ...args], options);
  }

  balsa(...args: string[]) {
    execFileSync(join(BINARIES, "balsa"), args, { cwd: this.directory, stdio: "pipe" });
  }

  /** Starts a kvctl that runs until the cluster is stopped. */
  startKvctl(...args: string[]) {
    this.spawn("kvctl", [...this.kvctlFlags(), ...args]);
  }

  /** Starts `kvctl console`, and returns its link. */
  proxy(...args: string[]) {
    return this.link("kvctl", [...this.kvctlFlags(), "console", ...args]);
  }

  /** Writes keys in one transaction. Strings have one character per byte. */
  put(entries: Record<string, string>) {
    const hex = (byte: string) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;
    const quote = (bytes: string) => `"${bytes.replace(/[^\w/]/g, hex)}"`;
    const puts = Object.entries(entries).map(
      ([key, value]) => `put -- ${quote(key)} ${quote(value)}\n`,
    );
    const options = { cwd: this.directory, input: `\n${puts.join("")}\n\n` };
    execFileSync(join(BINARIES, "kvctl"), [...this.kvctlFlags(), "txn"], options);
  }

  /** The keys with a prefix. Strings have one character per byte. */
  getAll(prefix: string): Record<string, string> {
    const { kvs = [] } = JSON.parse(this.kvctl("get", prefix, "--prefix", "-w=json").toString());
    return Object.fromEntries(kvs.map((kv: any) => [atob(kv.key), atob(kv.value ?? "")]));
  }

  /** Grants a lease, and returns its id as kvctl prints it. */
  grant(seconds: number) {
    return this.kvctl("lease", "grant", String(seconds)).toString().split(" ")[1];
  }

  /** Calls the JSON API of the first member, without a user. */
  async post(path: string, request: object) {
    const response = await fetch(this.url() + path, {
      method: "POST",
      body: JSON.stringify(request),
    });
    expect(response.status, path).toBe(200);
    return response.json();
  }

  revision(): number {
    return JSON.parse(this.kvctl("get", "none", "-w=json").toString()).header.revision;
  }

  leader(): string {
    const statuses = JSON.parse(this.kvctl("endpoint", "status", "-w=json").toString());
    const leads = statuses.findIndex(
      ({ Status }: any) => Status.leader === Status.header.member_id,
    );
    return this.names[leads];
  }

  /** A member's client port. The next one is its peer port. */
  private port(name: string) {
    return this.firstPort + 2 * this.names.indexOf(name);
  }

  private peerUrl(name: string) {
    return `http://127.0.0.1:${this.port(name) + 1}`;
  }

  /** The flags that a member shares with its restore. */
  private identity(name: string) {
    return [
      `--name=${name}`,
      `--initial-advertise-peer-urls=${this.peerUrl(name)}`,
      `--initial-cluster=${this.names.map((name) => `${name}=${this.peerUrl(name)}`)}`,
    ];
  }

  private kvctlFlags() {
    const tls = this.setup.hasTls ? ["--cacert=ca.crt", "--cert=root.crt", "--key=root.key"] : [];
    return [
      `--endpoints=${this.names.map((name) => this.url(name))}`,
      "--command-timeout=30s",
      ...tls,
      ...this.credentials,
    ];
  }

  private issueCertificates() {
    const openssl = (line: string) =>
      execFileSync("openssl", line.split(" "), { cwd: this.directory, stdio: "pipe" });
    const request = (name: string) =>
      `req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=${name} -keyout ${name}.key`;
    openssl(`${request("ca")} -x509 -out ca.crt`);
    writeFileSync(join(this.directory, "extensions"), "subjectAltName=IP:127.0.0.1\n");
    for (const name of ["member", "root"]) {
      openssl(`${request(name)} -out request`);
      openssl(
        `x509 -req -in request -CA ca.crt -CAkey ca.key -extfile extensions -out ${name}.crt`,
      );
    }
  }
}

function isListening(port: number) {
  const socket = connect(port, "127.0.0.1");
  return succeeds(once(socket, "connect")).finally(() => socket.destroy());
}

function succeeds(promise: Promise<unknown>) {
  return promise.then(
    () => true,
    () => false,
  );
}

async function kill(child: ChildProcess, signal: NodeJS.Signals) {
  if (child.exitCode === null && child.signalCode === null && child.kill(signal))
    await once(child, "exit");
}
