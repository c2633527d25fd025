#!/usr/bin/env bash
# Fills the working directory with keys, certificates and stores, as openssl and keytool write them.
set -euo pipefail
store=store-secret key=key-secret names=subjectAltName=DNS:localhost,IP:127.0.0.1
p256=(-newkey ec -pkeyopt ec_paramgen_curve:P-256)
echo $store >store.password
echo $key >key.password

keytool() {
  command keytool -J-XX:TieredStopAtLevel=1 -J-XX:+UseSerialGC -J-Djdk.jceks.iterationCount=10000 \
    "$@" -noprompt -storepass $store
}
# sign NAME CA EXTENSION...: certifies the request on standard input.
sign() {
  openssl x509 -req -days "${DAYS:-36500}" -CA "$2.pem" -CAkey "$2.key" -extfile <(printf '%s\n' "${@:3}") -out "$1.pem"
}
# issue NAME CA EXTENSION...: NAME.both has the key and the certificate.
issue() {
  openssl req -new "${p256[@]}" -nodes -subj "/CN=${CN:-$1}" -keyout "$1.key" | sign "$@"
  cat "$1.key" "$1.pem" >"$1.both"
}
# export_p12 FILE NAME FLAG...
export_p12() { openssl pkcs12 -export -out "$1" -in "$2.pem" -inkey "$2.key" -name "$2" -passout pass:$store "${@:3}"; }
# copy FROM TO TYPE FLAG...
copy() { keytool -importkeystore -srckeystore "$1" -srcstorepass $store -destkeystore "$2" -deststoretype "${@:3}"; }
# generate FILE FLAG...: a self-signed certificate that has its host only in the common name.
generate() {
  keytool -genkeypair -alias own -dname "CN=localhost,O=$1" -validity 36500 -keypass $store -keystore "$@"
  keytool -exportcert -alias own -keystore "$1" -file "$1.der"
  openssl x509 -inform DER -in "$1.der" >>all-cas.pem
}

for ca in ca other-ca; do
  openssl req -x509 "${p256[@]}" -nodes -days 36500 -subj /CN=$ca -keyout $ca.key -out $ca.pem
done
cp ca.pem all-cas.pem
issue ec ca $names
issue middle ca basicConstraints=critical,CA:TRUE
issue chained middle $names
issue stranger other-ca $names
issue elsewhere ca subjectAltName=DNS:elsewhere.invalid
issue server-only ca $names extendedKeyUsage=serverAuth
issue marked-ca ca $names basicConstraints=critical,CA:TRUE
CN=localhost issue cn-only ca basicConstraints=CA:FALSE
DAYS=1 issue short ca $names
openssl req -new -newkey rsa:2048 -nodes -subj /CN=rsa -keyout rsa.key | sign rsa ca $names
# From OpenSSL 3.2 on, version 1 must be asked for.
mapfile -t v1 < <(openssl req -help 2>&1 | grep -o -e -x509v1)
request=(openssl req -new -config /dev/null "${v1[@]}" "${p256[@]}" -nodes -days 36500)
"${request[@]}" -subj /CN=localhost -CA middle.pem -CAkey middle.key -keyout v1.key -out v1.pem
"${request[@]}" -subj /O=self-v1/CN=localhost -x509 -keyout self-v1.key -out self-v1.pem
openssl req -x509 "${p256[@]}" -nodes -subj /O=self/CN=localhost -keyout self.key -out self.pem
cat self.pem self-v1.pem >>all-cas.pem

for name in ec stranger elsewhere marked-ca cn-only self self-v1; do export_p12 $name.p12 $name; done
export_p12 rsa.p12 rsa -macalg sha512
export_p12 legacy.p12 ec -legacy
export_p12 unicode.p12 ec -passout pass:pässwörd
export_p12 empty-password.p12 ec -passout pass:
export_p12 chain.p12 chained -certfile <(cat ca.pem middle.pem)
export_p12 v1.p12 v1 -certfile middle.pem
openssl pkcs12 -export -nokeys -in ca.pem -passout pass:$store -out openssl-trust.p12
openssl pkcs8 -topk8 -in ec.key -passout pass:$key | cat - ec.pem >pbes2.pem
openssl pkcs8 -topk8 -in rsa.key -v1 PBE-SHA1-3DES -passout pass:$key | cat - rsa.pem >pbes1.pem
openssl pkcs8 -topk8 -in ec.key -v1 PBE-MD5-DES -provider legacy -provider default -passout pass:$key | cat - ec.pem >md5.pem
openssl ec -in ec.key -aes256 -passout pass:$key | cat - ec.pem >traditional.pem
openssl pkcs8 -topk8 -in ec.key -scrypt -passout pass:$key -out scrypt.key
openssl crl2pkcs7 -nocrl -certfile ca.pem -out ca.p7b

copy chain.p12 chain.jks JKS
copy ec.p12 key-password.jks JKS -srcalias ec -destkeypass $key
copy ec.p12 ec.jceks JCEKS
cp stranger.p12 aliases.p12
copy chain.p12 aliases.p12 PKCS12
copy aliases.p12 aliases.jks JKS
generate keytool-rsa.p12 -keyalg RSA -keysize 2048 -J-Dkeystore.pkcs12.legacy
generate keytool-p256.jks -keyalg EC -groupname secp256r1 -storetype JKS
generate keytool-p384.p12 -keyalg EC -groupname secp384r1
generate keytool-p521.p12 -keyalg EC -groupname secp521r1
generate keytool-ed25519.p12 -keyalg Ed25519
keytool -genkeypair -dname CN=dsa -keyalg DSA -keystore dsa.p12
trust=(-importcert -alias ca -file ca.pem -keystore)
keytool "${trust[@]}" trust.jks -storetype JKS
keytool "${trust[@]}" trust.p12
keytool "${trust[@]}" open-trust.p12 -J-Dkeystore.pkcs12.{certProtectionAlgorithm,macAlgorithm}=NONE

# The steps of Kafka's manual. Before OpenSSL 3.2, they give a version 1 certificate.
cp trust.jks manual.jks
keytool -genkeypair -keystore manual.jks -alias own -dname CN=localhost -keyalg RSA -keysize 2048 -keypass $store
keytool -certreq -keystore manual.jks -alias own | openssl x509 -req -days 36500 -CA ca.pem -CAkey ca.key -out manual.pem
keytool -importcert -keystore manual.jks -alias own -file manual.pem
