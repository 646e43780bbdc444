//! Which pods `deploy/kubernetes-update` stops when certificates come or go. A script stands in for
//! `kubectl`; the scenario `plain_manifest` of the operator has the real one.

use std::fs;
use std::process::Command;

use crate::support::paths::workspace_root;
use crate::support::sandbox::Sandbox;

/// Each pod is a file with its revision. It is ready if a majority has that revision. `$old` and
/// `$new` say whether a revision has certificates. Time passes only in `sleep`.
const KUBERNETES: &str = r#"
unset SECONDS; SECONDS=0
sleep() { SECONDS=$((SECONDS + 100)); }
kubectl() {
  local pod revision
  [[ $* =~ pods/(kv-.) ]] && pod=${BASH_REMATCH[1]} && revision=$(<"$pod")
  case $* in
    *"get statefulset"*) echo default 3 1 1 new ;;
    *"get pods"*) for pod in kv-?; do echo "$pod,uid,$(<"$pod"),,today"; done ;;
    *readyz*) (($(cat kv-? | grep -c "$revision") >= 2)) ;;
    *metrics)
      printf '%s\n' "kv_raft_is_joint 0" "kv_raft_voters 3" "kv_store_quota_bytes 9" "kv_store_used_bytes 1"
      [[ -z ${!revision} ]] || echo "kv_node_has_certificates ${!revision}" ;;
    *) echo new >"$pod" ;;
  esac
}
for pod in kv-0 kv-1 kv-2; do echo old >$pod; done
source "$0"
"#;

#[test]
fn the_old_majority_is_stopped_only_to_add_certificates() {
    for (old, new, replaced_count, words) in [
        ("0", "1", 3, "all 3 pods are up to date and ready"),
        ("1", "0", 1, "waiting for kv-2 to have certificates"),
        ("1", "1", 1, "waiting for kv-2 to become ready"),
        // An older release does not say whether it has any.
        ("", "1", 1, "waiting for kv-2 to become ready"),
    ] {
        let (sandbox, mut bash) = (Sandbox::new(), Command::new("bash"));
        bash.args(["-c", KUBERNETES]).current_dir(sandbox.root());
        bash.arg(workspace_root().join("kv-daemon/deploy/kubernetes-update"));
        bash.envs([("old", old), ("new", new), ("WAIT_SECONDS", "150")]);
        let output = bash.output().unwrap();
        let pods = ["kv-0", "kv-1", "kv-2"].map(|it| fs::read_to_string(sandbox.path(it)).unwrap());
        assert_eq!(pods.concat().matches("new").count(), replaced_count, "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(words), "{output:?}");
        assert_eq!(output.status.success(), replaced_count == 3, "{output:?}");
    }
}
