//! Sums up rounds whose servers the script starts anew each time.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Context as _;

use crate::meter::spread;

/// Reads lines `SIDE VALUE FIGURE`, each side's in the order of the rounds.
pub fn run(file: &Path) -> anyhow::Result<()> {
    let text = std::fs::read_to_string(file)?;
    let mut figures: BTreeMap<&str, [Vec<f64>; 2]> = BTreeMap::new();
    for line in text.lines() {
        let (side, rest) = line.split_once(' ').context("SIDE VALUE FIGURE")?;
        let (value, figure) = rest.split_once(' ').context("SIDE VALUE FIGURE")?;
        figures.entry(figure).or_default()[usize::from(side == "etcd")].push(value.parse()?);
    }
    for (figure, [own, etcd]) in figures {
        anyhow::ensure!(own.len() == etcd.len(), "{figure}: a round is missing");
        let ratios: Vec<f64> = own.iter().zip(&etcd).map(|(own, etcd)| own / etcd).collect();
        let (own, etcd, ratio) = (spread(&own, 0), spread(&etcd, 0), spread(&ratios, 2));
        println!("RESULT {figure}: clusterd {own}, etcd {etcd}, to etcd {ratio}");
    }
    Ok(())
}
