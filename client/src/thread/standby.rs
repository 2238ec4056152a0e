//! The place where the IO thread sleeps: an epoll instance that contains a timer and the sockets' epoll instance.
//!
//! Another thread can take the sockets out of it, or move its timer, without waking the IO thread. Only Linux has this.
//! On other systems the IO thread sleeps on the sockets themselves.

#[cfg(target_os = "linux")]
pub(super) use linux::Standby;

#[cfg(target_os = "linux")]
mod linux {
    use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
    use rustix::event::{EventfdFlags, eventfd};
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
        timerfd_settime,
    };
    use std::io;
    use std::mem::MaybeUninit;
    use std::os::fd::OwnedFd;
    use std::time::Duration;

    /// The IO thread looks at everything when it wakes, so events need no names.
    const UNNAMED: EventData = EventData::new_u64(0);

    #[derive(Debug)]
    pub(in crate::thread) struct Standby {
        epoll: OwnedFd,
        timer: OwnedFd,
        waker: OwnedFd,
    }

    impl Standby {
        /// `sockets`: the epoll instance of the sockets.
        pub fn new(sockets: &mio::Registry) -> io::Result<Option<Self>> {
            let epoll = epoll::create(CreateFlags::CLOEXEC)?;
            let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
            let waker = eventfd(0, EventfdFlags::CLOEXEC)?;
            // Edge-triggered, so that these two never have to be read.
            epoll::add(&epoll, &timer, UNNAMED, EventFlags::IN | EventFlags::ET)?;
            epoll::add(&epoll, &waker, UNNAMED, EventFlags::IN | EventFlags::ET)?;
            epoll::add(&epoll, sockets, UNNAMED, EventFlags::IN)?;
            Ok(Some(Self { epoll, timer, waker }))
        }

        /// Blocks until a watched socket has an event, the timer fires, or [`Self::wake`] is called.
        pub fn sleep(&self) -> io::Result<()> {
            epoll::wait(&self.epoll, &mut [MaybeUninit::uninit(); 3], None)?;
            Ok(())
        }

        pub fn wake(&self) -> io::Result<()> {
            rustix::io::write(&self.waker, &1_u64.to_ne_bytes())?;
            Ok(())
        }

        /// Replaces the timer.
        pub fn wake_after(&self, time: Duration) {
            // A time of zero would stop the timer.
            let it_value =
                Timespec { tv_sec: time.as_secs() as _, tv_nsec: time.subsec_nanos().max(1) as _ };
            let once = Itimerspec { it_value, it_interval: Timespec::default() };
            timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)
                .expect("the timer and the time are valid");
        }

        /// Sets whether events of the sockets end the sleep, including those that are pending.
        pub fn watch(&self, sockets: &mio::Registry, is_watched: bool) {
            let flags = if is_watched { EventFlags::IN } else { EventFlags::empty() };
            epoll::modify(&self.epoll, sockets, UNNAMED, flags)
                .expect("the sockets were added at the start");
        }
    }
}

/// Has no values outside Linux.
#[cfg(not(target_os = "linux"))]
#[derive(Debug)]
pub(super) enum Standby {}

#[cfg(not(target_os = "linux"))]
impl Standby {
    pub fn new(_: &mio::Registry) -> std::io::Result<Option<Self>> {
        Ok(None)
    }

    pub fn sleep(&self) -> std::io::Result<()> {
        match *self {}
    }

    pub fn wake(&self) -> std::io::Result<()> {
        match *self {}
    }

    pub fn wake_after(&self, _: std::time::Duration) {
        match *self {}
    }

    pub fn watch(&self, _: &mio::Registry, _: bool) {
        match *self {}
    }
}
