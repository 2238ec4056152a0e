//! Where an IO thread sleeps. Its *selector* is an epoll instance. Each of its clients has a *standby*, which puts a timer,
//! a waker and the client's sockets into the selector.
//!
//! Another thread can take the sockets out, or move the timer, without waking the IO thread. Only Linux has this. On
//! other systems each client has its own IO thread, which sleeps on the sockets themselves.

#[cfg(target_os = "linux")]
pub(super) use linux::{Selector, Standby};
#[cfg(not(target_os = "linux"))]
pub(super) use other::{Selector, Standby};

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
    use std::os::fd::{AsFd, AsRawFd, OwnedFd};
    use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
    use std::time::Duration;

    /// Events that one sleep reports. Further ones end the next sleep at once.
    const EVENTS_MAX: usize = 64;

    /// The epoll instance of one IO thread.
    #[derive(Debug)]
    pub(in crate::thread) struct Selector(OwnedFd);

    /// The part of one client in the selector of its IO thread.
    #[derive(Debug)]
    pub(in crate::thread) struct Standby {
        timer: OwnedFd,
        waker: OwnedFd,
        /// The epoll instance of the sockets.
        sockets: Arc<mio::Registry>,
        registration: Mutex<Registration>,
    }

    #[derive(Debug)]
    struct Registration {
        /// None while no IO thread serves the client.
        selector: Option<Arc<Selector>>,
        /// Empty while the sockets are lent.
        socket_flags: EventFlags,
    }

    impl Selector {
        pub fn new() -> io::Result<Arc<Self>> {
            Ok(Arc::new(Self(epoll::create(CreateFlags::CLOEXEC)?)))
        }

        /// Blocks until a watched socket has an event, a timer fires, or [`Standby::wake`] is called. Then calls
        /// `on_woken` with the [key](Standby::key) of each event.
        pub fn sleep(&self, mut on_woken: impl FnMut(u64)) {
            let mut events = [MaybeUninit::uninit(); EVENTS_MAX];
            // The wait fails only if a signal interrupts it. The caller then sleeps again.
            if let Ok((events, _)) = epoll::wait(&self.0, &mut events, None) {
                events.iter().for_each(|&epoll::Event { data, .. }| on_woken(data.u64()));
            }
        }
    }

    impl Standby {
        /// `sockets`: the epoll instance of the sockets.
        pub fn new(sockets: &Arc<mio::Registry>) -> io::Result<Option<Self>> {
            Ok(Some(Self {
                timer: timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?,
                waker: eventfd(0, EventfdFlags::CLOEXEC)?,
                sockets: Arc::clone(sockets),
                registration: Mutex::new(Registration {
                    selector: None,
                    socket_flags: EventFlags::IN,
                }),
            }))
        }

        /// Identifies the client in its selector. Unique among the living clients of a process.
        pub fn key(&self) -> u64 {
            self.waker.as_raw_fd().unsigned_abs().into()
        }

        /// Makes the client's events end the sleeps in this selector, including pending ones. The client must not be attached.
        pub fn attach(&self, selector: &Arc<Selector>) -> io::Result<()> {
            let mut registration = self.lock();
            registration.selector = Some(Arc::clone(selector));
            let add = |source, flags| {
                epoll::add(&selector.0, source, EventData::new_u64(self.key()), flags)
            };
            // Edge-triggered, so that these two never have to be read.
            let added = add(self.timer.as_fd(), EventFlags::IN | EventFlags::ET)
                .and_then(|()| add(self.waker.as_fd(), EventFlags::IN | EventFlags::ET))
                .and_then(|()| add(self.sockets.as_fd(), registration.socket_flags));
            drop(registration);
            Ok(added.inspect_err(|_| self.detach())?)
        }

        /// Takes the client out of its selector, if it is attached.
        pub fn detach(&self) {
            let mut registration = self.lock();
            let Some(selector) = registration.selector.take() else { return };
            for source in [self.timer.as_fd(), self.waker.as_fd(), self.sockets.as_fd()] {
                // A failed `attach` has added only some.
                _ = epoll::delete(&selector.0, source);
            }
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
        pub fn watch(&self, is_watched: bool) {
            let mut registration = self.lock();
            registration.socket_flags =
                if is_watched { EventFlags::IN } else { EventFlags::empty() };
            if let Some(selector) = &registration.selector {
                // Fails only between a failed `attach` and its `detach`.
                _ = epoll::modify(
                    &selector.0,
                    &*self.sockets,
                    EventData::new_u64(self.key()),
                    registration.socket_flags,
                );
            }
        }

        fn lock(&self) -> MutexGuard<'_, Registration> {
            self.registration.lock().unwrap_or_else(PoisonError::into_inner)
        }
    }
}

/// Outside Linux these types have no values.
#[cfg(not(target_os = "linux"))]
mod other {
    use std::io;
    use std::sync::Arc;

    pub(in crate::thread) enum Selector {}

    #[derive(Debug)]
    pub(in crate::thread) enum Standby {}

    impl Selector {
        pub fn new() -> io::Result<Arc<Self>> {
            Err(io::ErrorKind::Unsupported.into())
        }

        pub fn sleep(&self, _: impl FnMut(u64)) {}
    }

    impl Standby {
        pub fn new(_: &Arc<mio::Registry>) -> io::Result<Option<Self>> {
            Ok(None)
        }

        pub fn key(&self) -> u64 {
            match *self {}
        }

        pub fn attach(&self, _: &Arc<Selector>) -> io::Result<()> {
            match *self {}
        }

        pub fn detach(&self) {}

        pub fn wake(&self) -> io::Result<()> {
            match *self {}
        }

        pub fn wake_after(&self, _: std::time::Duration) {}

        pub fn watch(&self, _: bool) {}
    }
}
