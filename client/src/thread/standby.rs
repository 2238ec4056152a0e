//! The IO thread sleeps on the standby, an epoll instance that contains a timer, a waker and the client's sockets.
//!
//! The standby lets another thread remove the sockets or reset the timer without waking the IO thread. It exists only
//! on Linux. On other systems, the IO thread sleeps on the sockets directly.

#[cfg(target_os = "linux")]
pub(super) use linux::Standby;
#[cfg(not(target_os = "linux"))]
pub(super) use other::Standby;

#[cfg(target_os = "linux")]
mod linux {
    use std::io;
    use std::mem::MaybeUninit;
    use std::os::fd::OwnedFd;
    use std::sync::Arc;
    use std::time::Duration;

    use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
    use rustix::event::{EventfdFlags, eventfd};
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    };

    /// Number of event sources: the timer, the waker and the sockets.
    const SOURCES: usize = 3;

    /// The IO thread does not care which source woke it.
    const NO_DATA: EventData = EventData::new_u64(0);

    #[derive(Debug)]
    pub(in crate::thread) struct Standby {
        epoll: OwnedFd,
        timer: OwnedFd,
        waker: OwnedFd,
        /// The epoll instance of the sockets.
        sockets: Arc<mio::Registry>,
    }

    impl Standby {
        /// Creates the standby. `sockets` is the epoll instance that holds the sockets.
        pub fn new(sockets: &Arc<mio::Registry>) -> io::Result<Option<Self>> {
            let epoll = epoll::create(CreateFlags::CLOEXEC)?;
            let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
            let waker = eventfd(0, EventfdFlags::CLOEXEC)?;
            // The timer and the waker are edge-triggered, so they never have to be read to clear their events.
            epoll::add(&epoll, &timer, NO_DATA, EventFlags::IN | EventFlags::ET)?;
            epoll::add(&epoll, &waker, NO_DATA, EventFlags::IN | EventFlags::ET)?;
            epoll::add(&epoll, &**sockets, NO_DATA, EventFlags::IN)?;
            Ok(Some(Self { epoll, timer, waker, sockets: Arc::clone(sockets) }))
        }

        /// Blocks until a watched socket has an event, the timer fires, or [`Self::wake`] is called.
        pub fn sleep(&self) {
            let mut events = [MaybeUninit::uninit(); SOURCES];
            // The wait fails only if a signal interrupts it. The caller then sleeps again.
            _ = epoll::wait(&self.epoll, &mut events, None);
        }

        pub fn wake(&self) -> io::Result<()> {
            rustix::io::write(&self.waker, &1_u64.to_ne_bytes())?;
            Ok(())
        }

        /// Replaces the timer.
        pub fn wake_after(&self, time: Duration) {
            // Use a nonzero duration, because zero would disarm the timer.
            let it_value =
                Timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().max(1) as _ };
            let once = Itimerspec { it_value, it_interval: Timespec::default() };
            timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)
                .expect("the timer and the time are valid");
        }

        /// Sets whether socket events, including those already pending, wake the IO thread.
        pub fn watch(&self, is_watched: bool) {
            let flags = if is_watched { EventFlags::IN } else { EventFlags::empty() };
            epoll::modify(&self.epoll, &*self.sockets, NO_DATA, flags)
                .expect("`new` has added the sockets");
        }
    }
}

/// On systems other than Linux, the type is uninhabited.
#[cfg(not(target_os = "linux"))]
mod other {
    use std::io;
    use std::sync::Arc;

    #[derive(Debug)]
    pub(in crate::thread) enum Standby {}

    impl Standby {
        pub fn new(_: &Arc<mio::Registry>) -> io::Result<Option<Self>> {
            Ok(None)
        }

        pub fn sleep(&self) {}

        pub fn wake(&self) -> io::Result<()> {
            match *self {}
        }

        pub fn wake_after(&self, _: std::time::Duration) {}

        pub fn watch(&self, _: bool) {}
    }
}
