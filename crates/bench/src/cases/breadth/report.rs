//! Compares each row with its peer and its neighbors, and ranks the rows by their worst ratio.

use super::clients::{Interface, Peer};
use super::features::{Feature, Point};
use super::job::Size;
use super::meter::Cost;

pub const TARGET: &str = "<= 2 times";
const RATIO_MAX: f64 = 2.0;

/// What background work and the clocks' resolution can add to a run. Both sides of a ratio get it, so
/// that one sync against none is no cliff.
const COUNT_NOISE: f64 = 5.0;
const CPU_NOISE_MS: f64 = 0.2;
const KVCTL_NOISE_MS: f64 = 10.0;
const ELAPSED_NOISE_MS: f64 = 250.0;
/// An item counts once more for each multiple of this size that it transfers.
const ITEM_BYTES: f64 = 16_384.0;

/// One feature, through one interface, at one size.
pub struct Row {
    pub feature: &'static Feature,
    pub interface: Interface,
    pub point: Point,
    /// `None` until the row is measured.
    pub cost: Option<Result<Cost, String>>,
    pub peer: Option<(Peer, Result<Cost, String>)>,
}

/// A row as it is shown.
pub struct Line {
    pub name: String,
    pub text: String,
    pub is_met: bool,
    worst: f64,
}

/// A ratio, and what it compares.
type Ratio = (f64, String);

impl Row {
    pub fn new(feature: &'static Feature, interface: Interface, point: Point) -> Self {
        Self { feature, interface, point, cost: None, peer: None }
    }

    fn measured(&self) -> Option<Cost> {
        self.cost.clone()?.ok()
    }

    fn weight(&self) -> f64 {
        let Size { items, value_bytes } = self.point.size;
        let bytes = if self.feature.is_partial { 0.0 } else { value_bytes as f64 };
        items as f64 * (1.0 + bytes / ITEM_BYTES)
    }

    fn line(&self, rows: &[Self]) -> Option<Line> {
        let interface = crate::name_of(&self.interface);
        let name = format!("{}, {interface}, {}", self.feature.name, self.point.size);
        let cost = match self.cost.as_ref()? {
            Ok(cost) => *cost,
            Err(error) => {
                let text = format!("FAILED: {error}");
                return Some(Line { name, text, is_met: false, worst: f64::INFINITY });
            }
        };

        let neighbors = [self.smaller(rows), self.neighbor(rows)].into_iter().flatten();
        let mut ratios: Vec<_> = neighbors.filter_map(|it| self.against_row(cost, it)).collect();
        ratios.extend(self.against_peer(cost));
        ratios.sort_by(|one, other| other.0.total_cmp(&one.0));

        let mut parts: Vec<_> =
            ratios.iter().map(|(ratio, of)| format!("{ratio:.1} times {of}")).collect();
        let Cost { servers_ms, client_ms, elapsed_ms, peer_requests, syncs } = cost;
        parts.push(format!(
            "CPU {servers_ms:.1} ms on the nodes and {client_ms:.1} ms in the client, \
             {peer_requests:.0} peer requests, {syncs:.0} syncs, in {elapsed_ms:.1} ms"
        ));
        if let Some((peer, Err(error))) = &self.peer {
            parts.push(format!("{} has failed: {error}", peer.name()));
        }

        let worst = ratios.first().map_or(0.0, |(ratio, _)| *ratio);
        Some(Line { name, text: parts.join("; "), is_met: worst <= RATIO_MAX, worst })
    }

    fn smaller<'a>(&self, rows: &'a [Self]) -> Option<&'a Self> {
        let size = self.point.smaller?;
        let wanted = (self.feature.name, self.interface, size);
        rows.iter().find(|it| (it.feature.name, it.interface, it.point.size) == wanted)
    }

    /// Returns the neighbor's row with the closest size, if possible through the same interface.
    fn neighbor<'a>(&self, rows: &'a [Self]) -> Option<&'a Self> {
        let name = self.feature.neighbor.filter(|_| !self.point.is_at_threshold)?;
        let Size { items, value_bytes } = self.point.size;

        let distance = |row: &&Self| {
            let size = row.point.size;
            let is_other = row.interface != self.interface;
            (is_other, size.value_bytes.abs_diff(value_bytes), size.items.abs_diff(items))
        };
        rows.iter().filter(|it| it.feature.name == name).min_by_key(distance)
    }

    /// Returns the worst ratio of the costs per item.
    fn against_row(&self, cost: Cost, row: &Self) -> Option<Ratio> {
        let other = row.measured()?;
        // A part of every cost is fixed, so fewer items need not cost less.
        let scale = (self.weight() / row.weight()).max(1.0);
        let ratio = |own: f64, other: f64, noise: f64| (own + noise) / (other * scale + noise);

        let mut ratios = vec![
            (ratio(cost.servers_ms, other.servers_ms, CPU_NOISE_MS), "the nodes' CPU"),
            (ratio(cost.peer_requests, other.peer_requests, COUNT_NOISE), "the peer requests"),
            (ratio(cost.syncs, other.syncs, COUNT_NOISE), "the syncs"),
        ];
        if row.interface == self.interface {
            let noise =
                if self.interface == Interface::Kvctl { KVCTL_NOISE_MS } else { CPU_NOISE_MS };
            ratios.push((ratio(cost.client_ms, other.client_ms, noise), "the client's CPU"));
            ratios.push((ratio(cost.elapsed_ms, other.elapsed_ms, ELAPSED_NOISE_MS), "the time"));
        }

        let (worst, figure) = ratios.into_iter().max_by(|one, other| one.0.total_cmp(&other.0))?;
        Some((worst, format!("{figure} of {} at {}", row.feature.name, row.point.size)))
    }

    fn against_peer(&self, cost: Cost) -> Option<Ratio> {
        let (peer, other) = self.peer.as_ref()?;
        let other = other.as_ref().ok()?;

        let (own_ms, other_ms) = match peer {
            Peer::RedisPy => (cost.client_ms, other.client_ms),
            Peer::Etcd | Peer::Kvrocks => (cost.servers_ms, other.servers_ms),
        };
        let ratio = (own_ms + CPU_NOISE_MS) / (other_ms + CPU_NOISE_MS);
        Some((ratio, format!("the CPU of {} ({other_ms:.1} ms)", peer.name())))
    }
}

/// Returns the measured rows: first those that have failed, then by their worst ratio.
pub fn rank(rows: &[Row]) -> Vec<Line> {
    let mut lines: Vec<_> = rows.iter().filter_map(|row| row.line(rows)).collect();
    lines.sort_by(|one, other| other.worst.total_cmp(&one.worst));
    lines
}

#[cfg(test)]
mod tests {
    use super::super::features::FEATURES;
    use super::*;

    #[test]
    fn failures_come_first_then_cliffs_and_proportional_costs_meet_the_target() {
        let feature = FEATURES.iter().find(|it| it.name == "mget").unwrap();
        let row = |point: Point| {
            let servers_ms = point.size.items as f64 / 10.0;
            let cost = Cost { servers_ms, peer_requests: 4.0, ..Cost::default() };
            Row { cost: Some(Ok(cost)), ..Row::new(feature, Interface::Redis, point) }
        };
        let mut rows: Vec<_> = feature.points(0).into_iter().map(row).collect();
        assert!(rank(&rows).iter().all(|line| line.is_met));

        rows[3].cost = Some(Ok(Cost { peer_requests: 655.0, ..Cost::default() }));
        rows[4].cost = Some(Err("too large".to_owned()));
        let lines = rank(&rows);

        assert_eq!(lines[0].text, "FAILED: too large");
        assert!(lines[1].text.contains("times the peer requests of mget"), "{}", lines[1].text);
        assert_eq!(lines.iter().filter(|line| !line.is_met).count(), 2);
    }
}
