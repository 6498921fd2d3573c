//! Keeps a running master's leaf certificates valid: as they age, and when its clock is set.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use tokio::sync::watch;

use super::{Authority, Pki};
use crate::stdx::clock::sleep_until_clock_is_set;
use crate::stdx::tasks::background_job::{BackgroundJob, JobKind};
use crate::stdx::tasks::blocking::spawn_blocking;
use crate::stdx::tasks::{RESTART, Tasks};

/// How often leaf certificates are checked. Far less than a third of the shortest certificate lifetime.
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);

impl Pki {
    /// Starts a task that renews the leaf certificates periodically.
    pub(crate) fn spawn_renewal(self: &Arc<Self>, tasks: &Tasks) {
        let pki = self.clone();
        let job = BackgroundJob::with_target(JobKind::CERTIFICATE_RENEWAL, "master");
        tasks.spawn_loop("certificate-renewal", RESTART, move || {
            pki.clone().keep_renewed(job.clone())
        });
    }

    /// Returns a receiver that changes whenever certificates have been renewed.
    pub(crate) fn renewals(&self) -> watch::Receiver<()> {
        self.renewed.subscribe()
    }

    async fn keep_renewed(self: Arc<Self>, job: BackgroundJob) -> anyhow::Result<()> {
        loop {
            let pki = self.clone();
            let renewed = spawn_blocking(move || pki.renew()).await?;
            renewed.inspect_err(|error| job.failed(error))?;

            // New leaves are of no use to clients that check the dates of the CA too.
            let checked = self.ca.check_dates(self.clock.now());
            if let Err(error) = &checked {
                tracing::warn!("{error}");
            }
            job.record(&checked);

            sleep_until_clock_is_set(&*self.clock, CHECK_INTERVAL).await;
        }
    }
}

impl Authority {
    fn check_dates(&self, now: Timestamp) -> anyhow::Result<()> {
        let (_, certificate) = x509_parser::parse_x509_certificate(&self.certificate)?;
        let start = Timestamp::from_second(certificate.validity().not_before.timestamp())?;
        let end = Timestamp::from_second(certificate.validity().not_after.timestamp())?;

        anyhow::ensure!(
            (start..=end).contains(&now),
            "the cluster CA is valid from {start} to {end}, but this host's clock says {now:.0}: \
             correct the clock, or see docs/reference/certificates.md"
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::certificates::Leaf;
    use crate::certificates::tests::temporary_pki;
    use crate::stdx::clock::{Clock, ManualClock};

    const TWO_YEARS: Duration = Duration::from_secs(730 * 86_400);

    #[test]
    fn a_start_reissues_the_certificates_of_a_clock_that_was_ahead() {
        let (_dir, clock, pki) = temporary_pki();
        let correct = clock.now();
        clock.set(correct + TWO_YEARS);
        assert_eq!(pki.renew().unwrap().len(), Leaf::ALL.len());
        let ahead = Leaf::ALL.map(|leaf| pki.identity(leaf).unwrap());

        clock.set(correct);
        let restarted = Pki::open(pki.options.clone(), clock).unwrap();
        assert!(Leaf::ALL.iter().all(|leaf| !ahead.contains(&restarted.identity(*leaf).unwrap())));
        assert!(restarted.renew().unwrap().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn setting_the_clock_renews_long_before_the_next_check() {
        let (_dir, clock, pki) = temporary_pki();
        let correct = clock.now();
        let pki = Arc::new(pki);
        let mut renewals = pki.renewals();
        let tasks = Tasks::new();
        pki.spawn_renewal(&tasks);

        for time in [correct + TWO_YEARS, correct, Timestamp::UNIX_EPOCH + TWO_YEARS, correct] {
            tokio::time::sleep(Duration::from_secs(1)).await;
            clock.set(time);
            let renewal = tokio::time::timeout(CHECK_INTERVAL / 60, renewals.changed()).await;
            assert!(renewal.is_ok(), "{time}");
        }
        tasks.shutdown().await;
    }

    #[test]
    fn a_ca_from_a_wrong_clock_is_valid_at_the_correct_time() {
        let (dir, _, pki) = temporary_pki();
        let correct: Timestamp = "2027-01-01T00:00:00Z".parse().unwrap();

        for wrong in [correct + TWO_YEARS, Timestamp::UNIX_EPOCH] {
            let mut options = pki.options.clone();
            options.dir = dir.path().join(wrong.to_string());
            let created = Pki::open(options, ManualClock::at(wrong)).unwrap();

            created.ca.check_dates(wrong).unwrap();
            created.ca.check_dates(correct).unwrap();
            assert!(created.ca.check_dates(correct + TWO_YEARS * 10).is_err());
        }
    }
}
