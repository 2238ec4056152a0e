//! One account fills a shared resource, while another is still served. `docs/architecture.md` lists the resources.

mod borrowed;
mod disk_space;
mod small_write_groups;
mod stored_state;
mod transactions;
mod work;
mod workers;
