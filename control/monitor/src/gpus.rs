//! NVIDIA's GPUs, as `nvidia-smi` reports them.
//!
//! 1. A host without a GPU has none of these metrics, also if the program is installed.
//! 2. A GPU that has answered and no longer does counts as lost (`a_gpu_that_stops_answering_is_lost`).

use std::io;
use std::time::{Duration, Instant};

use files::Stop;
use queue::sample::{Gpu, Sample};

use crate::catalog::builtin;
use crate::nvidia_smi::NvidiaSmi;

/// The name comes last, because it may have commas.
const QUERY: &str =
    "--query-gpu=index,utilization.gpu,memory.used,memory.total,temperature.gpu,power.draw,name";
/// The pause on a host where no GPU has ever answered.
const RETRY_AFTER: Duration = Duration::from_secs(300);
const GPUS_MAX: usize = 64;
const MIB: f64 = 1_048_576.0;

/// The result of one query.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Gpus {
    pub answering: Vec<Gpu>,
    /// The most that have answered at one time.
    most: usize,
}

/// `None` for a line that is a message, and for a GPU with an error in place of every figure.
fn parse(line: &str) -> Option<Gpu> {
    let fields: Vec<&str> = line.splitn(7, ',').map(str::trim).collect();
    let [index, used, memory_used, memory_total, temperature, power, name] = fields[..] else { return None };
    // A missing figure is a text such as `[N/A]`.
    let figures = [used, memory_used, memory_total, temperature, power]
        .map(|text| text.parse::<f64>().ok().filter(|number| number.is_finite()));
    let [used, memory_used, memory_total, temperature, power] = figures;
    let [memory_used, memory_total] = [memory_used, memory_total].map(|mib| mib.map(|mib| mib * MIB));
    let gpu = Gpu {
        index: index.parse().ok()?,
        name: format!("{name:.64}"),
        used,
        memory_used,
        memory_total,
        temperature,
        power,
    };
    figures.iter().any(Option::is_some).then_some(gpu)
}

fn query(program: &NvidiaSmi, done: &Stop) -> io::Result<Vec<Gpu>> {
    let answer = program.ask(&[QUERY, "--format=csv,noheader,nounits"], done)?;
    Ok(answer.lines().filter_map(parse).take(GPUS_MAX).collect())
}

/// Queries the GPUs at each call.
pub(crate) fn reader(done: Stop) -> impl FnMut() -> Gpus {
    let (mut gpus, mut asked) = (Gpus::default(), None::<Instant>);
    move || {
        let is_due = gpus.most > 0 || asked.is_none_or(|at| at.elapsed() >= RETRY_AFTER);
        let answer = NvidiaSmi::find().filter(|_| is_due).map(|program| {
            asked = Some(Instant::now());
            query(&program, &done).inspect_err(|error| tracing::debug!(%error, "nvidia-smi cannot be run"))
        });
        gpus.update(answer.and_then(Result::ok).unwrap_or_default());
        gpus.clone()
    }
}

impl Gpus {
    pub fn update(&mut self, answering: Vec<Gpu>) {
        self.most = self.most.max(answering.len());
        self.answering = answering;
    }

    /// The host's metrics. Its GPUs combine as the hosts of a queue do.
    pub fn sample(&self) -> Sample {
        let combined = |name: &'static str, figure: fn(&Gpu) -> Option<f64>| {
            (name, builtin(name).and_then(|metric| metric.combine(self.answering.iter().filter_map(figure))))
        };
        let count = |count: usize| (self.most > 0).then_some(count as f64);
        crate::catalog::sample_of([
            ("gpus", count(self.answering.len())),
            ("gpus_lost", count(self.most - self.answering.len())),
            combined("gpu_used", |gpu| gpu.used),
            combined("gpu_memory_used", |gpu| gpu.memory_used),
            combined("gpu_memory_total", |gpu| gpu.memory_total),
            combined("gpu_temperature", |gpu| gpu.temperature),
            combined("gpu_power", |gpu| gpu.power),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: &str = "0, 98, 1024, 81920, 71, 250.50, NVIDIA A100-SXM4-80GB";
    const SECOND: &str = "1, [N/A], 1024, 4096, 40, [Not Supported], Quadro, of some kind";

    fn sample(gpus: &mut Gpus, lines: &[&str]) -> Vec<(String, f64)> {
        gpus.update(lines.iter().filter_map(|line| parse(line)).collect());
        gpus.sample().into_iter().map(|(name, reading)| (name, reading.value)).collect()
    }

    #[test]
    fn figures_combine_and_a_missing_one_is_left_out() {
        let expected = [
            ("gpu_memory_total", 86_016.0 * MIB),
            ("gpu_memory_used", 2048.0 * MIB),
            ("gpu_power", 250.5),
            ("gpu_temperature", 71.0),
            ("gpu_used", 98.0),
            ("gpus", 2.0),
            ("gpus_lost", 0.0),
        ];
        assert_eq!(
            sample(&mut Gpus::default(), &[FIRST, SECOND]),
            expected.map(|(name, value)| (name.to_owned(), value))
        );
    }

    #[test]
    fn a_gpu_that_stops_answering_is_lost() {
        let mut gpus = Gpus::default();
        assert_eq!(sample(&mut gpus, &["No devices were found"]), []);
        let mut lost = |lines: &[&str]| sample(&mut gpus, lines).pop().map(|(_, count)| count);
        assert_eq!(lost(&[FIRST, SECOND]), Some(0.0));
        assert_eq!(
            lost(&[FIRST, "Unable to determine the device handle for GPU1: Unknown Error"]),
            Some(1.0)
        );
        assert_eq!(lost(&[FIRST, &format!("1, {}A100", "[GPU is lost], ".repeat(5))]), Some(1.0));
        assert_eq!([lost(&[]), lost(&[FIRST, SECOND])], [Some(2.0), Some(0.0)]);
    }
}
