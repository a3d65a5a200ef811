// A mesh of separate processes on loopback, whose servers and agents a test can kill.

import { execFileSync } from 'node:child_process';
import { randomInt } from 'node:crypto';
import { once } from 'node:events';
import { appendFileSync, mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { type RequestListener, type Server, createServer } from 'node:http';
import { dirname, join } from 'node:path';
import { Daemon, eventually, mesh, temporaryDirectory } from './process.ts';

export class Cluster {
  readonly #dir = temporaryDirectory();
  readonly #block = `127.34.${randomInt(256)}`;
  readonly #daemons: Daemon[] = [];
  readonly #apps: Server[] = [];
  /** The name in the certificate of the `[ui]` listener, and that listener's URL. */
  readonly sharedHost = this.ip(1);
  readonly sharedUrl = `https://${this.sharedHost}:7310/`;
  readonly daemonEnv: Record<string, string> = {};
  readonly env = {
    MESH_ADDR: `${this.ip(1)}:7300`,
    MESH_TOKEN_FILE: this.path('admin.token'),
    MESH_CACERT: this.path('ca.pem'),
  };

  ip(host: number): string {
    return `${this.#block}.${host}`;
  }

  path(name: string): string {
    return join(this.#dir, name);
  }

  write(name: string, text: string): string {
    mkdirSync(dirname(this.path(name)), { recursive: true });
    writeFileSync(this.path(name), text, { mode: 0o600 });
    return this.path(name);
  }

  mesh(...args: string[]): Promise<string> {
    return mesh(args, this.env);
  }

  spawn(binary: string, ...args: string[]): Daemon {
    const daemon = new Daemon(binary, args, binary === 'mesh' ? this.env : this.daemonEnv);
    this.#daemons.push(daemon);
    return daemon;
  }

  /** Starts `mesh ui` with the admin token. */
  dashboard(...flags: string[]): Daemon {
    return this.spawn('mesh', 'ui', '--listen', '127.0.0.1:0', ...flags);
  }

  /** Creates a self-signed certificate, and returns its files. */
  certificate(name: string, altNames: string) {
    const [certificate, key] = [this.path(`${name}.pem`), this.path(`${name}.key`)];
    const request = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=${name} -addext subjectAltName=${altNames}`;
    execFileSync('openssl', [...request.split(' '), '-out', certificate, '-keyout', key], {
      stdio: 'pipe',
    });
    return { certificate, key };
  }

  /** Creates the mesh and starts its first server, which also serves the dashboard. */
  async init(): Promise<Daemon> {
    const { certificate, key } = this.certificate('ui', `IP:${this.sharedHost}`);
    const ui = { listen: `${this.sharedHost}:7310`, certificate, key, hosts: [this.sharedHost] };
    const config = this.#serverConfig(1, `[ui]\n${toml(ui)}`);
    await mesh(['init', '--config', config, '--token-out', this.env.MESH_TOKEN_FILE]);
    return this.startServer(1);
  }

  async addServer(number: number): Promise<Daemon> {
    const token = this.path(`ctl-${number}.token`);
    await this.mesh('server', 'add', `ctl-${number}`, '--out', token);
    const config = this.#serverConfig(number);
    await mesh(['server', 'join', `${this.ip(1)}:7300`, '--token-file', token, '--config', config]);
    this.env.MESH_ADDR += `,${this.ip(number)}:7300`;
    return this.startServer(number);
  }

  async startServer(number: number): Promise<Daemon> {
    const server = this.spawn('meshd', '--config', this.path(`ctl-${number}.toml`));
    await eventually(() => this.mesh('services', '--addr', `${this.ip(number)}:7300`));
    return server;
  }

  #serverConfig(number: number, more = ''): string {
    const [name, api, raft] = [
      `ctl-${number}`,
      `${this.ip(number)}:7300`,
      `${this.ip(number)}:7301`,
    ];
    const files = { data_dir: this.path(name), kek_file: this.path(`${name}.kek`) };
    const settings = { name, api, raft, api_address: api, raft_address: raft, ...files };
    return this.write(`${name}.toml`, toml(settings) + more);
  }

  /** Starts an agent on the address `ip(host)` with this service file. */
  async addHost(node: string, host: number, services: string, tables = ''): Promise<Daemon> {
    const token_file = this.path(`${node}.token`);
    await this.mesh('token', 'create', '--node', node, '--service', '*', '--out', token_file);
    const more = { node, token_file, servers: this.env.MESH_ADDR.split(',') };
    const config = this.#agentConfig(node, host, services, more);
    appendFileSync(config, tables);
    return this.spawn('mesh-agent', '--config', config);
  }

  async addGroupHost(group: string, host: number): Promise<Daemon> {
    const config = ['--config', this.#agentConfig(`${group}-${host}`, host, '')];
    const token = await this.mesh('group', 'token', group);
    const tokens = ['--token', token, '--token-out', this.path(`${group}-${host}.token`)];
    await this.mesh('group', 'join', '--group', group, ...tokens, ...config);
    return this.spawn('mesh-agent', ...config);
  }

  #agentConfig(node: string, host: number, services: string, more = {}): string {
    const settings = {
      ...more,
      data_dir: this.path(`${node}/data`),
      services_dir: dirname(this.write(`${node}/services.d/test.toml`, services)),
      address: this.ip(host),
      inbound: `${this.ip(host)}:7443`,
      workers: 1,
      ...Object.fromEntries(
        ['http', 'admin', 'socket', 'dns', 'intercept'].map((key) => [key, '']),
      ),
    };
    return this.write(`${node}.toml`, toml(settings));
  }

  async addApp(address: string, port: number, listener: RequestListener): Promise<void> {
    const server = createServer(listener).listen(port, address);
    this.#apps.push(server);
    await once(server, 'listening');
  }

  async apply(name: string, text: string, message: string, ...flags: string[]): Promise<void> {
    await this.mesh('apply', this.write(`policy/${name}`, text), '--message', message, ...flags);
  }

  /** Creates an API token, and returns its id, its secret and the file that holds it. */
  async token(note: string, ...flags: string[]) {
    const output = await this.mesh('token', 'create', '--note', note, '-o', 'json', ...flags);
    const { id, token } = JSON.parse(output) as { id: string; token: string };
    return { id, token, file: this.write(`${id}.token`, token) };
  }

  async stop(): Promise<void> {
    await Promise.all(this.#daemons.map((daemon) => daemon.kill()));
    for (const app of this.#apps) app.close().closeAllConnections();
    rmSync(this.#dir, { recursive: true, force: true });
  }
}

function toml(settings: object): string {
  const lines = Object.entries(settings).map(
    ([key, value]) => `${key} = ${JSON.stringify(value)}\n`,
  );
  return lines.join('');
}
