//! A mock EC2 endpoint with thousands of instances. moto, the mock AWS server, is too slow for that many, so this
//! server copies moto's response for a single instance.

use std::io::{self, BufReader};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Sender};
use std::thread::JoinHandle;

use super::http::Message;
use super::moto::element_texts;

const PAGE_SIZE: usize = 1000;

/// A server that responds to every call with a `DescribeInstances` page of up to 1,000 instances. It stops on drop.
#[derive(Debug)]
pub struct BulkInstanceServer {
    address: SocketAddr,
    total_bytes: usize,
    /// Dropping this sender stops the listener.
    shutdown: Option<Sender<()>>,
    accept_thread: Option<JoinHandle<()>>,
}

impl BulkInstanceServer {
    /// Starts a server with `count` copies of the instance in `template`, a response from moto. Each copy has its own
    /// instance ID, reservation ID and private address.
    ///
    /// # Panics
    /// Panics if no port can be bound or `template` contains no instance.
    pub fn start(count: usize, template: &str) -> Self {
        let pages = render_pages(count, template);
        let listener =
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("an ephemeral port should be free");
        let address = listener
            .local_addr()
            .expect("listener should have a local address");
        let total_bytes = pages.iter().map(String::len).sum();
        let pages = Arc::new(pages);
        let is_stopped = Arc::new(AtomicBool::new(false));
        let (shutdown, shutdown_receiver) = mpsc::channel::<()>();
        let stop_flag = is_stopped.clone();
        // After shutdown, the following thread connects once to unblock `accept`. `drop` cannot connect, because it may
        // run in another network namespace.
        std::thread::spawn(move || {
            let _ = shutdown_receiver.recv();
            stop_flag.store(true, Ordering::Relaxed);
            TcpStream::connect(address)
        });
        let accept_thread = std::thread::spawn(move || {
            for connection in listener.incoming().flatten() {
                if is_stopped.load(Ordering::Relaxed) {
                    return;
                }
                let pages = pages.clone();
                std::thread::spawn(move || serve(connection, &pages));
            }
        });
        Self {
            address,
            total_bytes,
            shutdown: Some(shutdown),
            accept_thread: Some(accept_thread),
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn total_bytes(&self) -> usize {
        self.total_bytes
    }
}

impl Drop for BulkInstanceServer {
    fn drop(&mut self) {
        drop(self.shutdown.take());
        if let Some(accept_thread) = self.accept_thread.take() {
            let _ = accept_thread.join();
        }
    }
}

/// Serves one connection until the peer closes it. May return an error even if the peer closes it normally.
fn serve(mut connection: TcpStream, pages: &[String]) -> io::Result<()> {
    let mut requests = BufReader::new(connection.try_clone()?);
    while let Some(request) = Message::read(&mut requests)? {
        let body = String::from_utf8_lossy(&request.body);
        let token = body
            .split('&')
            // The token `pageN` means that the client has received N pages, so N is the index of the next page.
            .find_map(|pair| pair.strip_prefix("NextToken=page"));
        let page = token.and_then(|number| number.parse().ok()).unwrap_or(0);
        let page: &String = pages.get(page).ok_or(io::ErrorKind::InvalidInput)?;
        let response = Message {
            start_line: "HTTP/1.1 200 OK".to_owned(),
            headers: vec!["Content-Type: text/xml".to_owned()],
            body: page.clone().into_bytes(),
        };
        response.write(&mut connection)?;
    }
    Ok(())
}

/// Returns XML pages that list `count` copies of the instance in `template`. All but the last page have a `nextToken`.
fn render_pages(count: usize, template: &str) -> Vec<String> {
    let (before, rest) = template
        .split_once("<reservationSet>")
        .expect("response should be valid");
    let (reservations, after) = rest
        .split_once("</reservationSet>")
        .expect("response should be complete");

    // Each copy replaces the three values that identify the template's instance.
    let first_text = |name: &str| {
        let mut elements = element_texts(reservations, name).into_iter();
        elements
            .next()
            .unwrap_or_else(|| panic!("no {name} in {template}"))
    };
    let originals = ["instanceId", "reservationId", "privateIpAddress"].map(first_text);
    let [instance, reservation, address] = originals.each_ref().map(String::as_str);
    let render_instance = |number: usize| {
        let [_, high, middle, low] = u32::try_from(number)
            .expect("instance number should fit in u32")
            .to_be_bytes();
        reservations
            .replace(instance, &format!("i-{number:017x}"))
            .replace(reservation, &format!("r-{number:017x}"))
            .replace(address, &format!("10.{}.{middle}.{low}", 100 + high))
    };

    let numbers: Vec<_> = (1..=count).collect();
    let last_page = count.div_ceil(PAGE_SIZE);
    let render_page = |(page_number, chunk): (usize, &[usize])| {
        let items: String = chunk
            .iter()
            .map(|number| render_instance(*number))
            .collect();
        let next_token = match page_number == last_page {
            true => String::new(),
            false => format!("<nextToken>page{page_number}</nextToken>"),
        };
        format!("{before}<reservationSet>{items}</reservationSet>{next_token}{after}")
    };
    (1..)
        .zip(numbers.chunks(PAGE_SIZE))
        .map(render_page)
        .collect()
}
