//! The event loop's timer: a `timerfd` on Linux, and otherwise the runtime's.
//!
//! tokio's timer wheel wakes the thread once more for most delays, to move the timer down a level,
//! and often again when the timer is set. That would be a fifth of all wake-ups at rest.

use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, Sleep, sleep_until};

pub(super) enum Alarm {
    #[cfg(target_os = "linux")]
    Kernel(kernel::Timer),
    Runtime(Pin<Box<Sleep>>),
}

impl Alarm {
    /// An alarm that must be set before it is polled.
    pub(super) fn new() -> Alarm {
        #[cfg(target_os = "linux")]
        if !synod_link::host::is_virtual()
            && let Ok(timer) = kernel::Timer::new()
        {
            return Alarm::Kernel(timer);
        }
        Alarm::Runtime(Box::pin(sleep_until(Instant::now())))
    }

    pub(super) fn set(&mut self, at: Instant) {
        match self {
            #[cfg(target_os = "linux")]
            Alarm::Kernel(timer) => timer.set(at),
            Alarm::Runtime(sleep) => sleep.as_mut().reset(at),
        }
    }

    #[inline]
    pub(super) fn has_fired(&self) -> bool {
        match self {
            #[cfg(target_os = "linux")]
            Alarm::Kernel(timer) => timer.has_fired,
            Alarm::Runtime(sleep) => sleep.is_elapsed(),
        }
    }

    /// It may be ready early, if an earlier setting has expired.
    #[inline]
    pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        match self {
            #[cfg(target_os = "linux")]
            Alarm::Kernel(timer) => timer.poll(context),
            Alarm::Runtime(sleep) => sleep.as_mut().poll(context),
        }
    }
}

#[cfg(target_os = "linux")]
mod kernel {
    use std::io;
    use std::os::fd::OwnedFd;
    use std::task::{Context, Poll, ready};

    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    };
    use tokio::io::Interest;
    use tokio::io::unix::AsyncFd;
    use tokio::time::{Duration, Instant};

    /// The shortest delay, as with the runtime's timer. It paces work that is always due.
    const MIN_DELAY: Duration = Duration::from_millis(1);

    pub(crate) struct Timer {
        descriptor: AsyncFd<OwnedFd>,
        pub(super) has_fired: bool,
    }

    impl Timer {
        #[allow(
            deprecated,
            reason = "it is sound for an owned descriptor, and older tokios have nothing else"
        )]
        pub(super) fn new() -> io::Result<Timer> {
            let timer =
                timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC)?;
            Ok(Timer { descriptor: AsyncFd::with_interest(timer, Interest::READABLE)?, has_fired: false })
        }

        pub(super) fn set(&mut self, at: Instant) {
            let delay = at.saturating_duration_since(Instant::now()).max(MIN_DELAY);
            let it_value = Timespec::try_from(delay).expect("an instant is a timespec too");
            let once = Itimerspec { it_interval: Timespec::default(), it_value };
            timerfd_settime(&self.descriptor, TimerfdTimerFlags::empty(), &once)
                .expect("the timer and its delay are valid");
            self.has_fired = false;
        }

        pub(super) fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
            if self.has_fired {
                return Poll::Ready(());
            }

            // The descriptor needn't be read, since setting it resets it. An error means that the
            // runtime is shutting down.
            if let Ok(mut readiness) = ready!(self.descriptor.poll_read_ready(context)) {
                readiness.clear_ready();
            }
            self.has_fired = true;

            // Queue behind the readers that the same poll has woken. A process that was paused must
            // read its messages before its timeouts fire.
            context.waker().wake_by_ref();
            Poll::Pending
        }
    }
}
