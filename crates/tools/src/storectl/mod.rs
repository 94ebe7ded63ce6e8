//! `storectl`: inspects and administers a ring.
//!
//! It shows the ring's status, its layout and the owners of keys. It reads, writes, exports and imports keys, and
//! checks whether their owners agree. It makes nodes leave or stop, and removes dead ones. It makes certificates, and
//! sets who may use which keys. The commands that only show something also work for rings of the location service.

mod access;
mod args;
mod data;
mod group;
mod keys;
mod ring;
mod shared;

pub use shared::guard::run_if_guard;

use crate::cli::{self, Failure};
use access::tls::Tls;
use args::{Cli, Command};
use futures_util::FutureExt;
use std::process::ExitCode;

const TOOL: &str = "storectl";

/// The `main` function of `storectl`.
pub fn main() -> ExitCode {
    run_if_guard().unwrap_or_else(|| cli::run(TOOL, 1, control(cli::parse_under(args::HEADINGS))))
}

/// Carries out the command. The boxes keep the compiler from merging all commands into one function, which would take
/// it very long to optimise.
async fn control(Cli { mut target, command }: Cli) -> Result<(), Failure> {
    // Workers and watches run as services. All other commands have a result, which has to be of one ring.
    target.connect.outlasts_ring = matches!(command, Command::Group(_) | Command::Watch(_));
    match command {
        Command::Status(status) => status.run(&target).boxed_local().await,
        Command::Doctor(doctor) => doctor.run(&target).boxed_local().await,
        Command::Demo(demo) => demo.run().boxed_local().await,
        Command::Ring(ring) => ring.run(&target).boxed_local().await,
        Command::Locate(locate) => locate.run(&target).boxed_local().await,
        Command::Top(top) => top.run(&target).boxed_local().await,
        Command::Watch(watch) => watch.run(&target).boxed_local().await,
        Command::Export(export) => export.run(&target).boxed_local().await,
        Command::Import(import) => import.run(&target).boxed_local().await,
        Command::Backup(backup) => backup.run(&target).boxed_local().await,
        Command::Restore(restore) => restore.run(&target).boxed_local().await,
        Command::Ls(ls) => ls.run(&target).boxed_local().await,
        Command::Get(get) => get.run(TOOL, &target.connect, target.store(&get.care)).boxed_local().await,
        Command::Put(put) => put.run(TOOL, target.store(&put.care)).boxed_local().await,
        Command::Del(del) => del.run(&target).boxed_local().await,
        Command::Touch(touch) => touch.run(&target).boxed_local().await,
        Command::Incr(incr) => incr.run(&target).boxed_local().await,
        Command::Transact(transact) => transact.run(&target).boxed_local().await,
        Command::Lock(lock) => lock.run(&target).boxed_local().await,
        Command::Locks(locks) => locks.run(&target).boxed_local().await,
        Command::Unlock(unlock) => unlock.run(&target).boxed_local().await,
        Command::Group(group) => group.run(&target).boxed_local().await,
        Command::Prime(prime) => prime.run(&target).boxed_local().await,
        Command::Verify(verify) => verify.run(&target).boxed_local().await,
        Command::Repair(repair) => repair.run(&target).boxed_local().await,
        Command::Scrub(scrub) => scrub.run(&target).boxed_local().await,
        Command::Leave(leave) => leave.run(&target).boxed_local().await,
        Command::Shutdown(shutdown) => shutdown.run(&target).boxed_local().await,
        Command::Remove(remove) => remove.run(&target).boxed_local().await,
        Command::Slow(slow) => slow.run(&target).boxed_local().await,
        Command::Replicas(replicas) => replicas.run(&target).boxed_local().await,
        Command::FinishUpgrade(finish) => finish.run(&target).boxed_local().await,
        Command::User(user) => user.run(&target).boxed_local().await,
        Command::Tls(Tls::Status(status)) => status.run(&target).boxed_local().await,
        Command::Tls(Tls::Init(init)) => init.run(target.connect.ring.as_deref()),
    }
}
