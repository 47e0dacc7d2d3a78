"""examples/mail.yaml with smtplib, imaplib, Postfix and Dovecot, configured as the example's comments instruct."""

import atexit
import imaplib
import shutil
import smtplib
import ssl
import subprocess
from pathlib import Path

from fleet import BALANCER, CLIENT, TIMEOUT, wait_for, wait_up

HOME = Path.cwd()
# Debian's user and group `mail`.
MAIL_ID = 8

POSTFIX_MAIN = f"""
compatibility_level = 3.6
myhostname = mx.example.com
inet_protocols = ipv4
queue_directory = {HOME}/queue
data_directory = {HOME}/data
maillog_file = {HOME}/postfix.log
maillog_file_prefixes = {HOME}
mydestination =
alias_maps =
smtpd_peername_lookup = no
virtual_mailbox_domains = example.com
virtual_mailbox_base = {HOME}/mailboxes
virtual_mailbox_maps = static:ada/
virtual_minimum_uid = {MAIL_ID}
virtual_uid_maps = static:{MAIL_ID}
virtual_gid_maps = static:{MAIL_ID}
"""
POSTFIX_MASTER = """
10.0.10.11:10025 inet n - n - - smtpd -o smtpd_upstream_proxy_protocol=haproxy
10.0.10.12:10025 inet n - n - - smtpd -o smtpd_upstream_proxy_protocol=haproxy
cleanup unix n - n - 0 cleanup
qmgr unix n - n 300 1 qmgr
rewrite unix - - n - - trivial-rewrite
anvil unix - - n - 1 anvil
proxymap unix - - n - - proxymap
virtual unix - n n - - virtual
postlog unix-dgram n - n - 1 postlogd
"""
# `allow_nets` rejects the login unless Dovecot sees the client's own address.
DOVECOT = f"""
protocols = imap
listen = 10.0.10.21, 10.0.10.22
base_dir = {HOME}/dovecot
state_dir = {HOME}/dovecot
log_path = /dev/stderr
ssl_cert = <{HOME}/cert.pem
ssl_key = <{HOME}/key.pem
haproxy_trusted_networks = {BALANCER}
first_valid_uid = {MAIL_ID}
mail_location = maildir:{HOME}/mailboxes/%u
passdb {{
  driver = static
  args = password=secret allow_nets={CLIENT}
}}
userdb {{
  driver = static
  args = uid={MAIL_ID} gid={MAIL_ID}
}}
service imap-login {{
  inet_listener imap {{
    port = 0
  }}
  inet_listener imaps {{
    port = 10993
    haproxy = yes
  }}
}}
"""

for directory in ["postfix", "queue", "mailboxes"]:
    Path(directory).mkdir()
shutil.chown("mailboxes", MAIL_ID)
Path("postfix/main.cf").write_text(POSTFIX_MAIN)
Path("postfix/master.cf").write_text(POSTFIX_MASTER)
Path("dovecot.conf").write_text(DOVECOT)
subprocess.run(["/usr/sbin/postfix", "-c", HOME / "postfix", "start"], check=True)
atexit.register(lambda: print(Path("postfix.log").read_text()))
# The test's namespace kills both servers.
subprocess.Popen(["/usr/sbin/dovecot", "-F", "-c", HOME / "dovecot.conf"])
wait_up("postfix", "mx1", "mx2")
wait_up("dovecot", "imap1", "imap2")

with smtplib.SMTP(BALANCER, 25, local_hostname="client.example.org", timeout=TIMEOUT) as smtp:
    smtp.sendmail("bob@example.org", "ada@example.com", "Subject: lunch\r\n\r\nAt noon?\r\n")

# The client connects by IP address, but verifies that it gets Dovecot's certificate.
tls = ssl.create_default_context(cafile="chain.pem")
tls.check_hostname = False
with imaplib.IMAP4_SSL(BALANCER, 993, ssl_context=tls, timeout=TIMEOUT) as imap:
    imap.login("ada", "secret")
    wait_for("the message is delivered", lambda: imap.select() == ("OK", [b"1"]))
    message = imap.fetch("1", "(RFC822)")[1][0][1].decode()
assert f"Received: from client.example.org (unknown [{CLIENT}])" in message and "At noon?" in message, message
