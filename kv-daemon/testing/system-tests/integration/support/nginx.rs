//! nginx in front of nodes.

use std::fs;
use std::process::Command;

use super::etcd::is_installed;
use super::http::{Request, send_once};
use super::process::Process;
use super::sandbox::Sandbox;
use super::wait_until;

const NGINX: &str = "/usr/sbin/nginx";

/// Starts nginx, if it is installed, with `config` in its block `http`. That has it listen on `port`.
pub fn start(sandbox: &Sandbox, port: u16, config: &str) -> Option<Process> {
    is_installed(NGINX, &["-e", "stderr", "-v"]).then_some(())?;
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let paths = paths.map(|it| format!("{it}_temp_path {it};")).concat();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ access_log off; {paths} {config} }}"
    );
    fs::write(sandbox.path("nginx.conf"), config).unwrap();
    let arguments = ["-e", "stderr", "-c", "nginx.conf", "-p"];
    let nginx = Process::start("nginx", Command::new(NGINX).args(arguments).arg(sandbox.root()));
    wait_until("nginx serves", || {
        send_once(port, &Request::get("/readyz")).is_ok_and(|it| it.status == 200)
    });
    Some(nginx)
}
