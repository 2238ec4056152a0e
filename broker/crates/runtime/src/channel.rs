//! A bounded channel from one task to one task of another executor. Both executors have the same backend.

use glommio::channels::shared_channel::{self, SharedReceiver, SharedSender};
use tokio::sync::mpsc;

use crate::IoBackend;

/// Messages that a channel holds. glommio's channels get slow below 1,024.
const SLOTS: usize = 1024;

/// The sending end of a channel.
pub struct Sender<T: Send>(SenderKind<T>);

enum SenderKind<T: Send> {
    IoUring(SharedSender<T>),
    Threads(mpsc::Sender<T>),
}

/// The receiving end of a channel.
pub struct Receiver<T: Send>(ReceiverKind<T>);

enum ReceiverKind<T: Send> {
    IoUring(SharedReceiver<T>),
    Threads(mpsc::Receiver<T>),
}

/// Creates a channel. May be called on any thread.
pub fn new<T: Send>(backend: IoBackend) -> (Sender<T>, Receiver<T>) {
    match backend {
        IoBackend::IoUring => {
            let (sender, receiver) = shared_channel::new_bounded(SLOTS);
            (Sender(SenderKind::IoUring(sender)), Receiver(ReceiverKind::IoUring(receiver)))
        }
        IoBackend::Threads => {
            let (sender, receiver) = mpsc::channel(SLOTS);
            (Sender(SenderKind::Threads(sender)), Receiver(ReceiverKind::Threads(receiver)))
        }
    }
}

impl<T: Send + 'static> Sender<T> {
    /// Sends the messages of `next`, until that returns `None` or the receiver has ended.
    pub async fn send_all(self, next: impl AsyncFn() -> Option<T>) {
        match self.0 {
            SenderKind::IoUring(sender) => {
                let sender = sender.connect().await;
                while let Some(message) = next().await {
                    let Ok(()) = sender.send(message).await else { return };
                }
            }
            SenderKind::Threads(sender) => {
                while let Some(message) = next().await {
                    let Ok(()) = sender.send(message).await else { return };
                }
            }
        }
    }
}

impl<T: Send + 'static> Receiver<T> {
    /// Passes each message to `deliver`, until the sender has ended.
    pub async fn receive_all(self, deliver: impl Fn(T)) {
        match self.0 {
            ReceiverKind::IoUring(receiver) => {
                let receiver = receiver.connect().await;
                while let Some(message) = receiver.recv().await {
                    deliver(message);
                }
            }
            ReceiverKind::Threads(mut receiver) => {
                while let Some(message) = receiver.recv().await {
                    deliver(message);
                }
            }
        }
    }
}
