//! Simulates several hosts on one network with Linux network namespaces, so that a host can be
//! disconnected. Packets are then lost silently, as with a broken switch or a firewall. Stopping a
//! process does not show how TCP behaves in this case, because the kernel still acknowledges the
//! packets sent to a stopped process.
//!
//! This works only on Linux and requires permission to create namespaces. [`Hosts::create`] reports
//! what is missing. The tests of partitions use this module too.

use std::fs::File;
use std::io;
use std::marker::PhantomData;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Simulated hosts, numbered from 0. Each is a network namespace, and one more namespace holds the
/// switch (a Linux bridge) that connects them. The namespaces are removed on drop.
pub struct Hosts {
    namespace_prefix: String,
    count: usize,
}

impl Hosts {
    /// Creates `count` connected hosts.
    ///
    /// # Errors
    /// Returns the reason if the `ip` program is missing or fails, for example for lack of
    /// permission.
    pub fn create(count: usize) -> Result<Hosts, String> {
        static CREATED_COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = CREATED_COUNT.fetch_add(1, Ordering::Relaxed);
        let hosts = Hosts { namespace_prefix: format!("kv{}-{number}", std::process::id()), count };
        let switch = hosts.switch_namespace();
        run_ip(&format!("netns add {switch}"))?;
        run_ip(&format!("-n {switch} link add br0 type bridge"))?;
        run_ip(&format!("-n {switch} link set br0 up"))?;
        for i in 0..count {
            let (host, address) = (hosts.namespace(i), hosts.address(i));
            run_ip(&format!("netns add {host}"))?;
            run_ip(&format!("-n {host} link set lo up"))?;
            run_ip(&format!(
                "-n {switch} link add port{i} type veth peer name eth0 address {} netns {host}",
                mac(i)
            ))?;
            run_ip(&format!("-n {switch} link set port{i} master br0 up"))?;
            run_ip(&format!("-n {host} addr add {address}/24 dev eth0"))?;
            run_ip(&format!("-n {host} link set eth0 up"))?;
            // Use static ARP entries, because a host would otherwise need seconds to resolve an
            // address again after a disconnection.
            for other in (0..count).filter(|other| *other != i) {
                hosts.set_arp_entry(i, other, &mac(other))?;
            }
        }
        Ok(hosts)
    }

    /// The IP address of host `i`.
    pub fn address(&self, i: usize) -> String {
        format!("10.77.0.{}", i + 1)
    }

    /// Returns an incomplete command. Append a program and its arguments to run them on host `i`.
    pub fn command_on(&self, i: usize) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.namespace(i)]);
        command
    }

    /// Runs `work` on host `i`, so that 127.0.0.1 is the loopback address of that host.
    pub fn run_on<T: Send>(&self, i: usize, work: impl FnOnce() -> T + Send) -> T {
        let work = move || {
            let _visit = self.enter(i).expect("whoever can create a namespace can enter it");
            work()
        };
        thread::scope(|scope| scope.spawn(work).join().expect("the work must not panic"))
    }

    /// Moves this thread to host `i`, until the result is dropped.
    pub(crate) fn enter(&self, i: usize) -> io::Result<Visit> {
        let home = File::open("/proc/thread-self/ns/net")?;
        move_thread_to(&File::open(format!("/run/netns/{}", self.namespace(i)))?)?;
        Ok(Visit { home, _stays_on_its_thread: PhantomData })
    }

    /// Disconnects host `i` from all other hosts.
    pub fn disconnect(&self, i: usize) {
        run_ip(&format!("-n {} link set port{i} nomaster", self.switch_namespace()))
            .expect("the host was connected");
    }

    /// Reconnects host `i` after `disconnect`.
    pub fn reconnect(&self, i: usize) {
        run_ip(&format!("-n {} link set port{i} master br0", self.switch_namespace()))
            .expect("the host exists");
    }

    /// Disconnects two hosts from each other, but not from the others: they send their packets to
    /// an Ethernet address that nobody has.
    pub fn disconnect_pair(&self, a: usize, b: usize) {
        let unused_mac = mac(self.count);
        self.set_arp_entry(a, b, &unused_mac).expect("both hosts exist");
        self.set_arp_entry(b, a, &unused_mac).expect("both hosts exist");
    }

    /// Reconnects two hosts after `disconnect_pair`.
    pub fn reconnect_pair(&self, a: usize, b: usize) {
        self.set_arp_entry(a, b, &mac(b)).expect("both hosts exist");
        self.set_arp_entry(b, a, &mac(a)).expect("both hosts exist");
    }

    /// Sets the ARP entry for host `to` on host `from`: packets for `to` are then sent to `mac`.
    fn set_arp_entry(&self, from: usize, to: usize, mac: &str) -> Result<(), String> {
        let (host, address) = (self.namespace(from), self.address(to));
        run_ip(&format!("-n {host} neigh replace {address} lladdr {mac} dev eth0 nud permanent"))
    }

    fn switch_namespace(&self) -> String {
        format!("{}-switch", self.namespace_prefix)
    }

    fn namespace(&self, i: usize) -> String {
        format!("{}-{i}", self.namespace_prefix)
    }
}

impl Drop for Hosts {
    fn drop(&mut self) {
        for name in (0..self.count).map(|i| self.namespace(i)).chain([self.switch_namespace()]) {
            let _ = run_ip(&format!("netns del {name}"));
        }
    }
}

/// Returns the thread to its own namespace on drop.
pub(crate) struct Visit {
    home: File,
    _stays_on_its_thread: PhantomData<*const ()>,
}

impl Drop for Visit {
    fn drop(&mut self) {
        move_thread_to(&self.home).expect("a thread may return to where it came from");
    }
}

#[cfg(target_os = "linux")]
fn move_thread_to(namespace: &File) -> io::Result<()> {
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
    use std::os::fd::AsFd;
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

#[cfg(not(target_os = "linux"))]
fn move_thread_to(_namespace: &File) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

fn mac(i: usize) -> String {
    format!("02:00:00:00:00:{:02x}", i + 1)
}

fn run_ip(arguments: &str) -> Result<(), String> {
    let output = Command::new("ip").args(arguments.split(' ')).output();
    let output = output.map_err(|error| format!("cannot run `ip`: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let why = String::from_utf8_lossy(&output.stderr);
    Err(format!("ip {arguments}: {}", why.trim()))
}
