//! A real MinIO server on loopback. It is killed when the thread that started it exits.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use corelog_rig::brokers::network::Network;
use corelog_rig::{os, until};
use rustix::process::{Pid, Signal, kill_process};

const BUCKET: &str = "corelog";
const KEY_ID: &str = "test-key-id";
const SECRET_KEY: &str = "test-secret-key";

pub struct MinIo {
    /// Contains the objects and the server's log.
    folder: PathBuf,
    /// Keeps the port reserved even while the server is down.
    network: Network,
    child: Option<Child>,
}

impl MinIo {
    /// Starts `minio` from the `PATH` with one empty bucket, and waits until it is ready.
    pub fn running(folder: &Path) -> Result<Self> {
        let mut server =
            Self { folder: folder.to_owned(), network: Network::loopback(1)?, child: None };
        // MinIO treats each folder on its drive as a bucket.
        fs::create_dir_all(folder.join("minio").join(BUCKET))?;
        server.start()?;
        Ok(server)
    }

    /// Starts the server again after [`Self::kill`], with the same objects and address.
    pub fn start(&mut self) -> Result<()> {
        assert!(self.child.is_none(), "MinIO runs already");
        let address = self.address();
        let log_path = self.folder.join("minio.log");
        let log = File::options().append(true).create(true).open(&log_path)?;

        let mut command = Command::new("minio");
        command.args(["server", "minio", "--quiet", "--certs-dir", "minio-certs"]);
        command.arg("--address").arg(address.to_string()).current_dir(&self.folder);
        command.envs([("MINIO_ROOT_USER", KEY_ID), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]);
        command.envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off")]);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        os::end_with_parent(&mut command);
        let child = command
            .spawn()
            .context("cannot start `minio`: put it on the PATH (conda-forge has minio-server)")?;
        let child = self.child.insert(child);

        until("MinIO", || {
            is_healthy(address).unwrap_or(false) || !matches!(child.try_wait(), Ok(None))
        })?;
        ensure!(child.try_wait()?.is_none(), "MinIO has exited: {}", fs::read_to_string(log_path)?);
        Ok(())
    }

    pub fn address(&self) -> SocketAddr {
        self.network.address(0)
    }

    /// URL of a folder in the bucket.
    pub fn url(&self, folder: &str) -> String {
        format!("s3://{BUCKET}/{folder}")
    }

    /// The environment variables that a broker needs in order to reach the server.
    pub fn variables(&self) -> Vec<(String, String)> {
        Self::variables_through(self.address())
    }

    /// The environment variables that a broker needs in order to reach the server through a proxy.
    pub fn variables_through(proxy: SocketAddr) -> Vec<(String, String)> {
        vec![
            ("AWS_ENDPOINT_URL".into(), format!("http://{proxy}")),
            ("AWS_ACCESS_KEY_ID".into(), KEY_ID.into()),
            ("AWS_SECRET_ACCESS_KEY".into(), SECRET_KEY.into()),
        ]
    }

    /// The process id, while the server runs.
    pub fn process(&self) -> Option<u32> {
        self.child.as_ref().map(Child::id)
    }

    /// Freezes the server for the given duration.
    pub fn pause(&self, length: Duration) -> Result<()> {
        let process = Pid::from_child(self.child.as_ref().context("MinIO does not run")?);
        kill_process(process, Signal::STOP)?;
        std::thread::sleep(length);
        Ok(kill_process(process, Signal::CONT)?)
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&mut self) -> Result<()> {
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }
}

impl Drop for MinIo {
    fn drop(&mut self) {
        _ = self.kill();
    }
}

fn is_healthy(address: SocketAddr) -> io::Result<bool> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    write!(stream, "GET /minio/health/cluster HTTP/1.1\r\nHost: {address}\r\n\r\n")?;

    let mut status = [0; 12];
    stream.read_exact(&mut status)?;
    Ok(&status == b"HTTP/1.1 200")
}
