//! Replays one seed with a trace, or searches a range of seeds.

use fairlock_simulation::{parse_seeds, print_trace, run_seed, run_seeds};
use std::process::ExitCode;

const USAGE: &str = "\
usage: simulate SEED        replay one seed and print its trace
       simulate FIRST..END  run many seeds and print coverage and failures";
const MAX_FAILURES: usize = 20;

fn main() -> ExitCode {
    let argument = std::env::args().skip(1).collect::<Vec<_>>().join(" ");
    let failed = if let Ok(seed) = argument.parse() {
        let _trace = print_trace();
        run_seed(seed)
            .result
            .inspect_err(|violation| println!("{violation}"))
            .is_err()
    } else if let Some(seeds) = parse_seeds(&argument) {
        let report = run_seeds(seeds, MAX_FAILURES);
        println!("{}{report}", report.coverage);
        !report.failures.is_empty()
    } else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    ExitCode::from(u8::from(failed))
}
