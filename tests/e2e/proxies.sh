# shellcheck shell=bash
# Runs the configurations of packaging/proxies before the members one, two and three. Sourced after members.sh.

pem=$work/builds.pem

# make_certificate NAMES: makes the proxies' self-signed $work/certificate.pem for these alternative names.
make_certificate() {
  openssl req -x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=builds -addext "subjectAltName=$1" -addext basicConstraints=CA:FALSE \
    -keyout "$work/key.pem" -out "$work/certificate.pem" 2>"$log"
  cat "$work/certificate.pem" "$work/key.pem" >"$pem"
}

# adapted FILE OMITTED: prints the configuration with the address $front and this suite's nodes, and without the lines that match OMITTED.
adapted() {
  sed -E "/^ *($2)/d; s%/etc/ssl/private/builds.pem%$pem%; s/ :?443 / $front /; s/10.0.0.1:1234/127.0.0.1:${member_port[one]}/
    s/10.0.0.2:1234/127.0.0.1:${member_port[two]}/; s/10.0.0.3:1234/127.0.0.1:${member_port[three]}/" "$root/packaging/proxies/$1"
}
# haproxy OMITTED, and nginx OMITTED: the process becomes that proxy.
haproxy() {
  { printf '%s\n' global 'maxconn 200' defaults 'timeout client 1s' 'timeout server 1s' && adapted haproxy.cfg "$1"; } >"$work/haproxy.cfg"
  exec "$clients/proxies/programs/haproxy" -f "$work/haproxy.cfg"
}
nginx() {
  {
    echo "daemon off; master_process off; pid nginx.pid; events {} http { access_log off;"
    printf '%s_temp_path temporary;\n' client_body fastcgi proxy scgi uwsgi
    printf '%s_timeout 1s;\n' client_body grpc_read grpc_send
    adapted nginx.conf "$1"
    echo '}'
  } >"$work/nginx.conf"
  exec "$clients/proxies/programs/nginx" -p "$work" -e stderr -c "$work/nginx.conf"
}
