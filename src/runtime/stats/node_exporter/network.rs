//! node-exporter's series of network interfaces and protocols.

use crate::runtime::stats::machine;
use crate::stdx::metrics::ScrapeTimeFamily;
use crate::stdx::os::optional_io::read_or_empty;

/// The counters of an [`machine::Interface`] in one direction, in their order.
const INTERFACE_COUNTERS: [(&str, &str); 4] =
    [("bytes", "bytes"), ("packets", "packets"), ("errs", "errors"), ("drop", "dropped packets")];
/// The reported counters of `/proc/net/snmp` and `/proc/net/netstat`.
const PROTOCOL_COUNTERS: [&str; 14] = [
    "Tcp_ActiveOpens",
    "Tcp_CurrEstab",
    "Tcp_InErrs",
    "Tcp_InSegs",
    "Tcp_OutSegs",
    "Tcp_PassiveOpens",
    "Tcp_RetransSegs",
    "TcpExt_ListenDrops",
    "TcpExt_ListenOverflows",
    "TcpExt_TCPSynRetrans",
    "Udp_InDatagrams",
    "Udp_InErrors",
    "Udp_OutDatagrams",
    "Udp_RcvbufErrors",
];

pub(super) fn write(out: &mut String) {
    write_interfaces(out);
    for path in ["/proc/self/net/snmp", "/proc/self/net/netstat"] {
        write_protocols(&read_or_empty(path), out);
    }
}

fn write_interfaces(out: &mut String) {
    let mut interfaces = machine::own_interfaces();
    interfaces.retain(|interface| !interface.leads_to_container());

    for (index, (name, counted)) in INTERFACE_COUNTERS.into_iter().enumerate() {
        let new_family = |direction: &str, participle: &str| {
            let help = format!("Number of {counted} while {participle}.");
            ScrapeTimeFamily::new(format!("node_network_{direction}_{name}_total"), help)
        };
        let mut received = new_family("receive", "receiving");
        let mut sent = new_family("transmit", "transmitting");
        for interface in &interfaces {
            let labels = [("device", interface.name.as_str())];
            received.add_sample(&labels, interface.received[index] as f64);
            sent.add_sample(&labels, interface.sent[index] as f64);
        }
        received.write(out);
        sent.write(out);
    }

    let mut up = ScrapeTimeFamily::new("node_network_up", "Whether the operational state is up.");
    for interface in &interfaces {
        let state = read_or_empty(format!("/sys/class/net/{}/operstate", interface.name));
        if !state.is_empty() {
            up.add_sample(&[("device", &interface.name)], u8::from(state.trim() == "up").into());
        }
    }
    up.write(out);
}

/// Each protocol has a line of names and a line of values.
fn write_protocols(text: &str, out: &mut String) {
    let mut lines = text.lines().filter_map(|line| line.split_once(": "));
    while let (Some((protocol, names)), Some((_, values))) = (lines.next(), lines.next()) {
        for (name, value) in names.split(' ').zip(values.split(' ')) {
            let key = format!("{protocol}_{name}");
            if PROTOCOL_COUNTERS.contains(&key.as_str())
                && let Ok(value) = value.parse()
            {
                let help = format!("The kernel's {protocol} counter {name}.");
                let family = ScrapeTimeFamily::untyped(format!("node_netstat_{key}"), help);
                family.with_sample(&[], value).write(out);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_counters_are_paired_with_their_names() {
        let mut out = String::new();
        write_protocols("Ip: InErrs\nIp: 1\nTcp: MaxConn OutSegs\nTcp: -1 42\n", &mut out);
        let samples: Vec<&str> = out.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(samples, ["node_netstat_Tcp_OutSegs 42"]);
    }
}
