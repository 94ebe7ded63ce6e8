//! The standard gRPC health service. It reports the status of the whole node (the empty name) and of each service for
//! clients. All are `SERVING` while the node is [ready](Location::readiness).

use crate::location::Location;
use std::time::Duration;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

/// How often the node checks whether it is ready. It also checks after each change of the ring.
const LOOK: Duration = Duration::from_millis(500);

/// See the module's documentation.
pub(super) struct Health {
    reporter: HealthReporter,
    services: Vec<&'static str>,
    said: Option<ServingStatus>,
}

impl Health {
    /// The health of a node with these services, which is not in a ring yet.
    pub(super) async fn new(reporter: HealthReporter, mut services: Vec<&'static str>) -> Self {
        services.push("");
        let mut health = Health { reporter, services, said: None };
        health.say(ServingStatus::NotServing).await;
        health
    }

    /// Sets the status of all services.
    pub(super) async fn say(&mut self, status: ServingStatus) {
        if self.said == Some(status) {
            return;
        }
        for service in &self.services {
            self.reporter.set_service_status(service, status).await;
        }
        self.said = Some(status);
    }

    /// Keeps the status up to date while this is polled.
    pub(super) async fn follow(&mut self, location: &Location) -> ! {
        let (mut layouts, mut ticks) = (location.watch(), location.every(LOOK));
        loop {
            let ready = location.readiness().is_ok();
            self.say(if ready { ServingStatus::Serving } else { ServingStatus::NotServing }).await;
            tokio::select! {
                _ = ticks.tick() => {}
                Ok(()) = layouts.changed() => {}
            }
        }
    }
}
