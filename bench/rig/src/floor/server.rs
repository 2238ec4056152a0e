//! The server of the floor: it does only what every durable broker must do.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::Path;
use std::rc::Rc;
use std::sync::mpsc;
use std::task::{Poll, Waker};
use std::thread::JoinHandle;

use corelog_broker::config::MemorySettings;
use corelog_protocol::Durability;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_runtime::{Executor, ExecutorConfig, Listener, Socket, sleep, spawn};

use super::commit::{Commits, Request};
use super::{Mode, Options, disk};
use crate::load::{Target, wire};

/// Several frames of the largest shape; fits into the second-level cache.
const RECEIVE_BYTES: usize = 256 << 10;

/// Level of all acknowledgments.
const LEVEL: Durability = Durability::LeaderDurable;

/// A thread on the broker's core, whose executor has the broker's backend and default settings.
pub struct ExecutorThread<T>(JoinHandle<io::Result<T>>);

impl<T: Send + 'static> ExecutorThread<T> {
    pub fn start(
        options: &Options,
        work: impl AsyncFnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<Self> {
        let backend = options.backend;
        let config = ExecutorConfig {
            core: Some(options.cores.broker),
            pool_name: "floor-pool".into(),
            io_bytes: MemorySettings::default().io_bytes as usize,
            ..ExecutorConfig::default()
        };
        let run = move || Executor::new(backend, config)?.run(work());
        std::thread::Builder::new().name("floor".into()).spawn(run).map(Self)
    }

    pub fn join(self) -> io::Result<T> {
        self.0.join().map_err(|_| io::Error::other("the floor's executor panicked"))?
    }
}

/// Accepts a connection. Returns its receiving and its sending half.
pub async fn accept(listener: &Listener) -> io::Result<(Socket, TcpStream)> {
    let receiving = listener.accept().await?;
    let sending = TcpStream::from(receiving.as_fd().try_clone_to_owned()?);
    sending.set_nodelay(true)?;
    Ok((receiving, sending))
}

pub struct Server {
    address: SocketAddr,
    thread: ExecutorThread<()>,
}

impl Server {
    pub fn target(&self) -> Target {
        Target {
            address: self.address,
            shard: ShardId(0),
            partitions: vec![PartitionId(1)],
            level: LEVEL,
        }
    }

    /// Waits for the end of all connections.
    pub fn join(self) -> io::Result<()> {
        self.thread.join()
    }
}

/// Starts the server on the broker's core. It serves this many connections, and ends with the last one.
pub fn start(
    folder: &Path,
    mode: Mode,
    connections: usize,
    options: &Options,
) -> io::Result<Server> {
    disk::prepare(folder, options.file_bytes)?;
    let folder = folder.to_owned();
    let file_bytes = options.file_bytes;
    let (sender, address) = mpsc::channel();
    let thread = ExecutorThread::start(options, async move || {
        let file = disk::open(&folder).await?;
        let commits = Rc::new(Commits::new(mode, file.clone(), file_bytes));
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let _ = sender.send(listener.local_addr()?);
        Loop::new(commits, mode).serve(&Listener::new(listener)?, connections).await?;
        // An executor leaves its files open when it ends, and their space in use.
        let file = Rc::try_unwrap(file).map_err(|_| io::Error::other("a write is lost"))?;
        file.close().await
    })?;
    let Ok(address) = address.recv() else {
        thread.join()?;
        return Err(io::Error::other("the floor's server ended at its start"));
    };
    Ok(Server { address, thread })
}

/// The sending half of a connection, with acknowledgments to send.
struct Out {
    socket: TcpStream,
    bytes: Vec<u8>,
}

struct Loop {
    commits: Rc<Commits>,
    mode: Mode,
    outs: RefCell<Vec<Out>>,
    touched: RefCell<Vec<usize>>,
    turn: Cell<bool>,
    turn_waker: Cell<Option<Waker>>,
    offset: Cell<u64>,
}

impl Loop {
    fn new(commits: Rc<Commits>, mode: Mode) -> Rc<Self> {
        Rc::new(Self {
            commits,
            mode,
            outs: RefCell::default(),
            touched: RefCell::default(),
            turn: Cell::new(false),
            turn_waker: Cell::new(None),
            offset: Cell::new(0),
        })
    }

    async fn serve(self: Rc<Self>, listener: &Listener, connections: usize) -> io::Result<()> {
        let turns = spawn(self.clone().turns());
        let mut tasks = Vec::new();
        for index in 0..connections {
            let (stream, socket) = accept(listener).await?;
            self.outs.borrow_mut().push(Out { socket, bytes: Vec::new() });
            tasks.push(spawn(self.clone().connection(index, stream)));
        }
        for task in tasks {
            task.await?;
        }
        while !self.commits.is_idle() {
            sleep(std::time::Duration::from_millis(1)).await;
        }
        turns.cancel().await;
        Ok(())
    }

    /// Starts commits, each time after all ready connections were read.
    async fn turns(self: Rc<Self>) {
        let own = self.clone();
        let acknowledge = Rc::new(move |requests: &[Request]| own.acknowledge(requests));
        loop {
            poll_fn(|context| {
                if self.turn.replace(false) {
                    return Poll::Ready(());
                }
                self.turn_waker.set(Some(context.waker().clone()));
                Poll::Pending
            })
            .await;
            self.commits.start(&acknowledge);
        }
    }

    fn ask_for_a_turn(&self) {
        if !self.turn.replace(true)
            && let Some(waker) = self.turn_waker.take()
        {
            waker.wake();
        }
    }

    async fn connection(self: Rc<Self>, index: usize, mut stream: Socket) -> io::Result<()> {
        let mut bytes = vec![0; RECEIVE_BYTES];
        let mut filled = 0;
        let mut opened = false;
        loop {
            let count = stream.read(&mut bytes[filled..]).await?;
            if count == 0 {
                return Ok(());
            }
            filled += count;
            let mut at = 0;
            if !opened {
                if filled < wire::PREAMBLE_BYTES {
                    continue;
                }
                at = wire::PREAMBLE_BYTES;
                opened = true;
            }
            while let Some(frame) = wire::frame(&bytes[at..filled]).map_err(io::Error::other)? {
                if frame.kind == FrameKind::Hello {
                    wire::hello_reply(&mut self.outs.borrow_mut()[index].bytes);
                    self.send(index);
                } else {
                    self.produce(index, &frame).await?;
                }
                at += frame.bytes;
            }
            bytes.copy_within(at..filled, 0);
            filled -= at;
            if self.mode == Mode::Memory {
                self.send(index);
            } else {
                self.ask_for_a_turn();
            }
        }
    }

    async fn produce(&self, index: usize, frame: &wire::Frame<'_>) -> io::Result<()> {
        if frame.kind != FrameKind::Produce || !wire::batch_is_intact(frame.payload) {
            return Err(io::Error::other("the load sent something broken"));
        }
        while !self.commits.append((index, frame.correlation), frame.payload) {
            self.ask_for_a_turn();
            self.commits.room().await;
        }
        if self.mode == Mode::Memory {
            self.write_ack((index, frame.correlation));
        }
        Ok(())
    }

    fn write_ack(&self, (index, correlation): Request) {
        let offset = self.offset.replace(self.offset.get() + 1);
        wire::ack(&mut self.outs.borrow_mut()[index].bytes, correlation, LEVEL, offset);
    }

    /// Sends all acknowledgments of a commit, with one system call per connection.
    fn acknowledge(&self, requests: &[Request]) {
        let mut touched = self.touched.borrow_mut();
        for &request in requests {
            if self.outs.borrow()[request.0].bytes.is_empty() {
                touched.push(request.0);
            }
            self.write_ack(request);
        }
        for index in touched.drain(..) {
            self.send(index);
        }
    }

    /// The socket has room for everything, as long as the load reads its acknowledgments.
    fn send(&self, index: usize) {
        let Out { socket, bytes } = &mut self.outs.borrow_mut()[index];
        if !bytes.is_empty() {
            match socket.write_all(bytes) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    panic!("the load does not read its acks")
                }
                Err(_) => {} // The load has closed the connection. The next read ends it.
            }
            bytes.clear();
        }
    }
}
