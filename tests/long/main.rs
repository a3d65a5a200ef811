//! `mesh-long`: runs a soak or stress test and writes its result.

mod cleanup;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::process::ExitCode;

use mesh_tests::long::args::Args;
use mesh_tests::long::report::{self, Began};
use mesh_tests::long::{Outcome, chaos, churn, flood, idle, scale, soak, world, writes};
use mesh_tests::{Needs, has};

const USAGE: &str = "usage: mesh-long soak  [--minutes N] [--rate N] [--clock N] [--out FILE]
       mesh-long chaos [--minutes N] [--rate N] [--seed N] [--faults none|plain|all|leader|machines]
                       [--calls N] [--out FILE]
       mesh-long churn [--minutes N] [--rate N] [--reused N] [--out FILE]
       mesh-long flood [--calls N] [--out FILE]
       mesh-long idle  [--http N] [--tcp N] [--seconds N] [--rounds N] [--out FILE]
       mesh-long scale [--agents N] [--services N] [--instances-per-service N] [--servers N]
                       [--rounds N] [--minutes N] [--away SECONDS] [--idle SECONDS] [--rates N,N]
                       [--phases idle,reports,policy,endpoints,rates,flap,slow,streams,overload,
                       leader,servers,agree] [--server-cpu PERCENT] [--out FILE]
       mesh-long writes [--rounds N] [--seconds N] [--writes N] [--turn-ms N] [--clients N,N] [--out FILE]";

fn main() -> ExitCode {
    let mut words = std::env::args().skip(1);
    let name = words.next().unwrap_or_default();
    let form = Args::parse(words).and_then(|args| LongTest::new(&name, args));
    match form {
        Ok(form) => form.run(),
        Err(error) => {
            eprintln!("{error}\n{USAGE}");
            ExitCode::from(2)
        }
    }
}

/// A long-running test and the path of its result file.
struct LongTest {
    name: String,
    out: PathBuf,
    needs: Vec<Needs>,
    run: Box<dyn Fn() -> Outcome>,
}

impl LongTest {
    fn new(name: &str, mut args: Args) -> Result<Self, String> {
        let out = args.text("out", &format!("tests/results/{name}.json")).into();
        let (needs, run): (Vec<&[Needs]>, Box<dyn Fn() -> Outcome>) = match name {
            "soak" => {
                let options = soak::Options::from_args(&mut args)?;
                (vec![world::NEEDS], Box::new(move || soak::run(&options)))
            }
            "chaos" => (vec![world::NEEDS, chaos::NEEDS], chaos::from_args(&mut args)?),
            "churn" => {
                let options = churn::Options::from_args(&mut args)?;
                (vec![world::NEEDS], Box::new(move || churn::run(&options)))
            }
            "flood" => {
                let options = flood::Options::from_args(&mut args)?;
                (vec![world::NEEDS], Box::new(move || flood::run(&options)))
            }
            "idle" => {
                let options = idle::Options::from_args(&mut args)?;
                (vec![world::NEEDS], Box::new(move || idle::run(&options)))
            }
            "scale" => {
                let options = scale::Options::from_args(&mut args)?;
                (vec![scale::NEEDS], Box::new(move || scale::run(&options)))
            }
            "writes" => {
                let options = writes::Options::from_args(&mut args)?;
                (vec![writes::NEEDS], Box::new(move || writes::run(&options)))
            }
            _ => return Err(format!("unknown test {name:?}")),
        };
        args.end()?;
        Ok(Self { name: name.to_owned(), out, needs: needs.concat(), run })
    }

    fn run(self) -> ExitCode {
        if !has(&self.needs) {
            return ExitCode::from(2);
        }
        let began = Began::now();
        let (name, out, at) = (self.name.clone(), self.out.clone(), began.clone());
        // Even after a panic, write the result and leave no process or namespace behind.
        cleanup::on_panic(move |reason| {
            let failures = vec![format!("aborted: {reason}")];
            let outcome = Outcome { failures, ..Outcome::default() };
            drop(report::write(&out, &name, &at, &outcome));
        });
        let Ok(outcome) = catch_unwind(AssertUnwindSafe(|| (self.run)())) else {
            return ExitCode::FAILURE;
        };
        report::write(&self.out, &self.name, &began, &outcome).expect("the result's file");
        if outcome.failures.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}
