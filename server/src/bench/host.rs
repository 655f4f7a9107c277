//! Reads the server's memory use and the host's CPU load from procfs. Unavailable values are
//! `None`.

use std::fs;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::{Duration, Instant};

/// The unit of CPU time in procfs (`USER_HZ`).
const TICK: Duration = Duration::from_millis(10);

// Thresholds above which a result is flagged as unreliable. See `Noise` for the units.
const MAX_OTHER_CPU: f64 = 0.15;
const MAX_STEAL: f64 = 0.02;

/// A server process on this host.
#[derive(Clone, Copy)]
pub(super) struct Process(u32);

impl Process {
    /// Finds the process that listens on a loopback `address`.
    pub(super) fn listening_on(address: &str) -> Option<Process> {
        let mut addresses = address.to_socket_addrs().ok()?;
        let inode = addresses.find_map(listener_inode)?;
        let target = format!("socket:[{inode}]");

        let processes = fs::read_dir("/proc").ok()?.filter_map(Result::ok);
        let mut ids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        ids.find(|id: &u32| has_descriptor(*id, &target))
            .map(Process)
    }

    /// Resident memory in bytes, without the pages of files, which the kernel can drop at any time.
    pub(super) fn memory(self) -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0)).ok()?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:"))?;
        let kibibytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
        Some(kibibytes * 1024)
    }

    fn cpu_ticks(self) -> Option<u64> {
        cpu_ticks(&self.0.to_string())
    }
}

/// Returns the inode of a socket that listens on the port of `address`, or `None` if `address` is
/// not a loopback address.
fn listener_inode(address: SocketAddr) -> Option<u64> {
    const TCP_LISTEN: &str = "0A";

    let port = format!(":{:04X}", address.port());
    for table in ["/proc/net/tcp", "/proc/net/tcp6"] {
        let text = fs::read_to_string(table).unwrap_or_default();
        let inode = text.lines().find_map(|line| {
            // The first fields are the slot, the local address, the remote address and the state.
            let mut fields = line.split_ascii_whitespace();
            let local_address = fields.nth(1)?;
            let state = fields.nth(1)?;
            if !local_address.ends_with(&port) || state != TCP_LISTEN {
                return None;
            }
            // The inode is the tenth field.
            fields.nth(5)?.parse().ok()
        });
        if inode.is_some() && address.ip().is_loopback() {
            return inode;
        }
    }
    None
}

fn has_descriptor(process: u32, target: &str) -> bool {
    let Ok(descriptors) = fs::read_dir(format!("/proc/{process}/fd")) else {
        return false;
    };
    let mut links = descriptors.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    links.any(|link| link.to_str() == Some(target))
}

/// Returns the user and system time of a process, which is a pid or `self`.
fn cpu_ticks(process: &str) -> Option<u64> {
    let stat = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    // Skip the command name, which may contain spaces and parentheses.
    let fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
    // `utime` and `stime` are the 14th and 15th fields of the whole line.
    let mut times = fields.skip(11);
    let user: u64 = times.next()?.parse().ok()?;
    let system: u64 = times.next()?.parse().ok()?;
    Some(user + system)
}

/// Returns the host's busy and steal time.
fn host_cpu_ticks() -> Option<(u64, u64)> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let fields = stat
        .lines()
        .next()?
        .strip_prefix("cpu ")?
        .split_ascii_whitespace();
    let ticks: Vec<u64> = fields.map(|field| field.parse().unwrap_or(0)).collect();

    // The fields are user, nice, system, idle, iowait, irq, softirq and steal.
    let busy = ticks.get(..3)?.iter().sum();
    let steal = *ticks.get(7)?;
    Some((busy, steal))
}

/// Measures how much CPU time other processes and the hypervisor take during one workload.
pub(super) struct NoiseMonitor {
    server: Option<Process>,
    start: Instant,
    counters: Option<CpuCounters>,
}

#[derive(Clone, Copy)]
struct CpuCounters {
    /// The host's busy time. All fields are in ticks.
    busy: u64,
    steal: u64,
    /// The time used by this process and the server.
    ours: u64,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Noise {
    /// CPU used by other processes, in cores.
    pub(super) other_cpu: Option<f64>,
    /// CPU taken by the hypervisor, in cores.
    pub(super) steal: Option<f64>,
}

impl NoiseMonitor {
    pub(super) fn new(server: Option<Process>) -> NoiseMonitor {
        NoiseMonitor {
            server,
            start: Instant::now(),
            counters: CpuCounters::read(server),
        }
    }

    pub(super) fn finish(self) -> Noise {
        let ticks = (self.start.elapsed().as_secs_f64() / TICK.as_secs_f64()).max(1.0);
        let both = self.counters.zip(CpuCounters::read(self.server));
        // The growth of a counter per elapsed tick is the average number of cores in use.
        let cores = |field: fn(CpuCounters) -> u64| {
            both.map(|(before, after)| field(after).saturating_sub(field(before)) as f64 / ticks)
        };

        let other_cpu = |counters: CpuCounters| counters.busy.saturating_sub(counters.ours);
        Noise {
            // Meaningful only if the server's own CPU time can be subtracted.
            other_cpu: self.server.and(cores(other_cpu)),
            steal: cores(|counters| counters.steal),
        }
    }
}

impl CpuCounters {
    fn read(server: Option<Process>) -> Option<CpuCounters> {
        let (busy, steal) = host_cpu_ticks()?;
        let server = server.and_then(Process::cpu_ticks).unwrap_or(0);
        Some(CpuCounters {
            busy,
            steal,
            ours: cpu_ticks("self")? + server,
        })
    }
}

impl Noise {
    /// Describes each exceeded threshold.
    pub(super) fn reasons(&self) -> Vec<String> {
        let above = |cores: Option<f64>, limit: f64| cores.filter(|cores| *cores > limit);
        let percent = |cores: f64| format!("{:.0}%", cores * 100.0);

        let mut reasons = Vec::new();
        if let Some(other_cpu) = above(self.other_cpu, MAX_OTHER_CPU) {
            reasons.push(format!(
                "other processes used {} of a core",
                percent(other_cpu)
            ));
        }
        if let Some(steal) = above(self.steal, MAX_STEAL) {
            reasons.push(format!("CPU steal was {} of a core", percent(steal)));
        }
        reasons
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn finds_local_server_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("local address").to_string();

        let process = Process::listening_on(&address).expect("find listener");
        assert_eq!(process.0, std::process::id());
        assert!(process.memory().is_some_and(|bytes| bytes > 100_000));

        drop(listener);
        assert!(Process::listening_on(&address).is_none());
    }
}
