//! Timers.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_lite::FutureExt;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, timerfd_create, timerfd_settime,
};
use tokio::io::unix::AsyncFd;

use crate::net::watch_with_epoll;
use crate::{IoBackend, backend};

/// With threads, a shorter timer takes a descriptor. tokio's own timers are about 1 ms late, which would stretch the
/// pauses of the cleaner tenfold. Longer timers are the timeouts of connections, which are many and may be late.
const COARSE_TIME_MIN: Duration = Duration::from_millis(200);

/// The future of [`sleep`].
pub struct Timer(Kind);

enum Kind {
    IoUring(glommio::timer::Timer),
    Exact(AsyncFd<OwnedFd>),
    Coarse(Pin<Box<tokio::time::Sleep>>),
    Elapsed,
}

/// Returns a future that is ready when `time` has passed, counted from this call.
pub fn sleep(time: Duration) -> Timer {
    let coarse = || Kind::Coarse(Box::pin(tokio::time::sleep(time)));
    Timer(match backend() {
        IoBackend::IoUring => Kind::IoUring(glommio::timer::Timer::new(time)),
        // A timerfd with this time would never fire.
        IoBackend::Threads if time.is_zero() => Kind::Elapsed,
        IoBackend::Threads if time >= COARSE_TIME_MIN => coarse(),
        // Descriptors may have run out.
        IoBackend::Threads => start_timerfd(time).map_or_else(|_| coarse(), Kind::Exact),
    })
}

fn start_timerfd(time: Duration) -> io::Result<AsyncFd<OwnedFd>> {
    let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
    let it_value = time.try_into().map_err(io::Error::other)?;
    let once = Itimerspec { it_value, it_interval: Default::default() };
    timerfd_settime(&timer, TimerfdTimerFlags::empty(), &once)?;
    watch_with_epoll(timer)
}

impl Future for Timer {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.0 {
            Kind::IoUring(timer) => timer.poll(cx).map(drop),
            Kind::Exact(timer) => timer.poll_read_ready(cx).map(drop),
            Kind::Coarse(timer) => timer.as_mut().poll(cx),
            Kind::Elapsed => Poll::Ready(()),
        }
    }
}
