//! The event loop's timer. It is a `timerfd` on Linux, and tokio's timer elsewhere.
//!
//! tokio's timer causes needless wake-ups. For most delays, it wakes the thread once just to move
//! the timer to a finer level of its timer wheel. Setting the timer often wakes the thread too. In
//! an idle process, these would be a fifth of all wake-ups.

use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, Sleep, sleep_until};

pub(super) enum Alarm {
    #[cfg(target_os = "linux")]
    Kernel(kernel::Timer),
    Runtime(Pin<Box<Sleep>>),
}

impl Alarm {
    /// Creates an alarm, which must be set before it is polled.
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

    /// Polls the alarm. It may fire too early, if it was previously set to a deadline that has
    /// passed.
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

    /// The shortest delay, which is the same as that of tokio's timer. Even if some work is always
    /// due, the alarm fires at most once in this time.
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

            // The descriptor needn't be read, because `timerfd_settime` resets its expiration
            // count. An error means that the runtime is shutting down.
            if let Ok(mut readiness) = ready!(self.descriptor.poll_read_ready(context)) {
                readiness.clear_ready();
            }
            self.has_fired = true;

            // Yield once, so that the tasks that read the sockets run first. After the process was
            // suspended, it must read the waiting messages before it acts on its timeouts.
            context.waker().wake_by_ref();
            Poll::Pending
        }
    }
}
