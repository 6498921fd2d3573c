//! Divides the server's seats between the priority levels according to their recent demand.

use std::time::Duration;

/// How often the seats are redistributed.
pub(super) const ADJUSTMENT_PERIOD: Duration = Duration::from_secs(10);
/// The weight of the past in the smoothed demand, per period. The half-life is five minutes.
const SMOOTHING: f64 = 0.977;
/// The target of a level without demand, so that it still gets seats that nobody else may take.
const TARGET_MIN: f64 = 0.001;

/// Integrates the number of seats that a level's running and waiting requests need.
#[derive(Default)]
pub(super) struct DemandMeter {
    seconds: f64,
    integral: f64,
    integral_of_squares: f64,
    highest: u32,
}

/// A level's demand for seats during the last period.
#[derive(Clone, Copy, Default)]
pub(super) struct Demand {
    pub high_watermark: f64,
    pub average: f64,
    pub deviation: f64,
    pub smoothed: f64,
}

impl DemandMeter {
    /// Records that `seats` were needed for `seconds`.
    pub(super) fn record(&mut self, seats: u32, seconds: f64) {
        self.highest = self.highest.max(seats);
        self.seconds += seconds;
        self.integral += f64::from(seats) * seconds;
        self.integral_of_squares += f64::from(seats).powi(2) * seconds;
    }

    /// Ends a period, which is longer than usual if the server was idle.
    pub(super) fn take(&mut self, previous: Demand) -> Demand {
        let Self { seconds, integral, integral_of_squares, highest } = std::mem::take(self);
        let high_watermark = f64::from(highest);
        if seconds <= 0.0 {
            return Demand { high_watermark, ..previous };
        }
        let average = integral / seconds;
        let deviation = (integral_of_squares / seconds - average.powi(2)).max(0.0).sqrt();
        let envelope = average + deviation;
        let past = SMOOTHING.powf(seconds / ADJUSTMENT_PERIOD.as_secs_f64());
        let smoothed = envelope.max(past * previous.smoothed + (1.0 - past) * envelope);
        Demand { high_watermark, average, deviation, smoothed }
    }
}

/// What a priority level needs of the server's seats: its bounds, and its recent demand.
#[derive(Clone, Copy, Default)]
pub(super) struct SeatNeeds {
    pub is_exempt: bool,
    pub nominal: f64,
    /// The nominal seats without those that may be lent.
    pub lower: f64,
    /// The nominal seats with those that may be borrowed.
    pub upper: f64,
    pub demand: Demand,
}

impl SeatNeeds {
    /// Returns the seats that the level may not lend now: it takes back those that it has needed.
    fn reserved(&self) -> f64 {
        let needed = self.demand.high_watermark;
        self.lower.max(if self.is_exempt { needed } else { needed.min(self.nominal) })
    }

    pub(super) fn target(&self) -> f64 {
        self.reserved().max(self.demand.smoothed)
    }

    fn seats_at(&self, fraction: f64) -> f64 {
        (fraction * self.target().max(TARGET_MIN)).min(self.upper).max(self.reserved())
    }
}

/// Returns the seats of each level, and the fraction of its target that a level gets within its bounds.
pub(super) fn allocate(levels: &[SeatNeeds]) -> (Vec<u32>, f64) {
    let sum = |is_exempt: bool, seats: &dyn Fn(&SeatNeeds) -> f64| -> f64 {
        levels.iter().filter(|level| level.is_exempt == is_exempt).map(seats).sum()
    };

    let total: f64 = levels.iter().map(|level| level.nominal).sum();
    let available = total - sum(true, &SeatNeeds::reserved);
    let lower = sum(false, &|level| level.lower);
    let reserved = sum(false, &SeatNeeds::reserved);

    // Bisect for the largest fraction at which the levels fit into the server's seats.
    let mut fraction = 0.0;
    if available > reserved {
        let mut too_much = total / TARGET_MIN;
        for _ in 0..64 {
            let middle = f64::midpoint(fraction, too_much);
            if sum(false, &|level| level.seats_at(middle)) > total {
                too_much = middle;
            } else {
                fraction = middle;
            }
        }
    }

    let seats = levels.iter().map(|level| {
        if level.is_exempt {
            level.reserved()
        } else if available <= lower {
            level.lower
        } else if available <= reserved {
            level.lower
                + (level.reserved() - level.lower) * (available - lower) / (reserved - lower)
        } else {
            level.seats_at(fraction)
        }
    });
    (seats.map(|seats| seats.round() as u32).collect(), fraction)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn level(lower: f64, upper: f64, needed: f64) -> SeatNeeds {
        let demand = Demand { high_watermark: needed, smoothed: needed, ..Demand::default() };
        SeatNeeds { is_exempt: false, nominal: 100.0, lower, upper, demand }
    }

    #[test]
    fn seats_are_lent_within_both_limits_and_taken_back() {
        let exempt =
            |needed| SeatNeeds { is_exempt: true, nominal: 0.0, ..level(0.0, 600.0, needed) };
        for (levels, expected) in [
            (vec![level(20.0, 700.0, 0.0), level(20.0, 700.0, 0.0)], vec![100, 100]),
            (vec![level(20.0, 700.0, 1000.0), level(20.0, 700.0, 0.0)], vec![180, 20]),
            (vec![level(20.0, 150.0, 1000.0), level(20.0, 700.0, 0.0)], vec![150, 50]),
            (vec![level(20.0, 700.0, 1000.0), level(20.0, 700.0, 70.0)], vec![130, 70]),
            (vec![level(20.0, 700.0, 1000.0), level(20.0, 700.0, 200.0)], vec![100, 100]),
            (vec![level(0.0, 100.0, 1000.0), level(0.0, 100.0, 0.0)], vec![100, 100]),
            (vec![level(20.0, 700.0, 1000.0), exempt(50.0)], vec![50, 50]),
            (vec![level(20.0, 700.0, 1000.0), exempt(500.0)], vec![20, 500]),
        ] {
            assert_eq!(allocate(&levels).0, expected);
        }
    }

    #[test]
    fn demand_rises_at_once_and_halves_in_five_minutes() {
        let mut meter = DemandMeter::default();
        meter.record(0, 5.0);
        meter.record(100, 5.0);
        let busy = meter.take(Demand::default());
        assert_eq!((busy.average, busy.deviation, busy.smoothed), (50.0, 50.0, 100.0));
        meter.record(0, 300.0);
        let idle = meter.take(busy);
        assert_eq!((idle.high_watermark, idle.smoothed.round()), (0.0, 50.0));
    }
}
