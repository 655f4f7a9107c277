// The responses of the JSON endpoints, as far as the page reads them. `../json.rs` and
// `../../commands/json.rs` define them. Durations are in seconds.

/** A key that is not valid UTF-8 is `null`, and its bytes are in `key_hex`. */
export type Key = { key: string } | { key: null; key_hex: string }

export interface Client {
  user: string | null
  name: string | null
  address: string
}

export interface Mode {
  mode: string
  limit: number | null
  weight: number
}

export type Lock = Key &
  Client &
  Mode & {
    token: string
    state: string
    age: number
    remaining: number
    evicted: boolean
    free_in: number | null
    waiters: number
    holder_count: number
    value: string | null
  }

export interface Waiter extends Client, Mode {
  position: number
  waited: number
}

export interface Problem {
  kind: string
  refuses_clients: boolean
  message: string
}

export interface ClusterNode {
  address: string
  local: boolean
  up: boolean
  version: string | null
  role: string
  term: number
  synced: boolean
  lag: number | null
}

export interface Totals {
  granted: number
  waiter_grants: number
  failed_waits: Record<string, number>
  expired: number
  evicted: number
}

export interface Histogram {
  buckets: [upperBound: number, count: number][]
}

export type ContendedKey = Key & {
  waited: number
  grants: number
  failed_waits: number
  waiters: number
  holder_age: number | null
}

/** `status.json` */
export interface Status {
  version: string
  role: string
  node: string
  active: string | null
  admin_port: number | null
  active_admin_port: number | null
  term: number
  not_ready_reason: string | null
  problems: Problem[]
  grants_paused_for: number
  uptime: number
  held: number
  keys: number
  waiting: number
  disconnected: number
  deferred: number
  connections: number
  relays: number
  memory_used: number
  max_memory: number
  raft: { voters: number } | null
  nodes: ClusterNode[]
  since_split_brain: number | null
  totals: Totals
  histograms: { wait: Histogram }
  contended_keys: ContendedKey[]
  oldest_locks: Lock[]
  scan_complete: boolean
}

export interface User {
  user: string | null
  holders: number
  waiters: number
  memory_used: number
  max_memory: number | null
  oldest_lock: Lock | null
  expired: number
  evicted: number
  failed_waits: number
  logins: number[]
}

/** `users.json` */
export interface Users {
  users: User[]
}

/** `locks.json` */
export interface LockPage {
  locks: Lock[]
  next: Key | null
}

/** `holders.json` */
export interface HolderPage {
  count: number
  holders: Lock[]
  next: string | null
}

/** `waiters.json` */
export interface Queue {
  count: number
  waiters: Waiter[]
}

export type Incident = (Key | { key?: undefined }) & {
  time: number
  age: number
  message: string
  reason: string | null
  token: string | null
  client: Client | null
  by: Client | null
}

/** `incidents.json` */
export interface IncidentPage {
  incidents: Incident[]
  next: number | null
}
