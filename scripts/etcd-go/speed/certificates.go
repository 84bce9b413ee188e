// Issues the certificates for mutual TLS in a cluster at 127.0.0.1.

package main

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"time"
)

type certificates struct {
	flags     []string // for each member
	client    *tls.Config
	authority *tls.Certificate
}

// Makes a certificate with a new key. Without an issuer, it is that of an authority.
func issue(name string, issuer *tls.Certificate, addresses ...net.IP) (*tls.Certificate, error) {
	// A common name would count as a login.
	return issueTo(pkix.Name{Organization: []string{name}}, issuer, addresses...)
}

func issueTo(subject pkix.Name, issuer *tls.Certificate, addresses ...net.IP) (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	template := &x509.Certificate{
		SerialNumber:          big.NewInt(time.Now().UnixNano()),
		Subject:               subject,
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().AddDate(0, 1, 0),
		IPAddresses:           addresses,
		KeyUsage:              x509.KeyUsageDigitalSignature,
		ExtKeyUsage:           []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		BasicConstraintsValid: true,
	}
	if issuer == nil {
		template.IsCA = true
		template.KeyUsage = x509.KeyUsageCertSign
		issuer = &tls.Certificate{Leaf: template, PrivateKey: key}
	}
	signed, err := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, key.Public(), issuer.PrivateKey)
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(signed)
	return &tls.Certificate{Certificate: [][]byte{signed}, PrivateKey: key, Leaf: leaf}, err
}

// The members share one certificate, whose files are in the scratch directory.
func issueCertificates() (*certificates, error) {
	authority, err := issue("authority", nil)
	if err != nil {
		return nil, err
	}
	member, err := issue("member", authority, net.IPv4(127, 0, 0, 1))
	if err != nil {
		return nil, err
	}
	client, err := issue("client", authority)
	if err != nil {
		return nil, err
	}
	key, err := x509.MarshalPKCS8PrivateKey(member.PrivateKey)
	if err != nil {
		return nil, err
	}
	folder, err := os.MkdirTemp("", "certificates")
	if err != nil {
		return nil, err
	}
	flags := []string{"--client-cert-auth", "--peer-client-cert-auth"}
	for name, block := range map[string]*pem.Block{
		"trusted-ca-file": {Type: "CERTIFICATE", Bytes: authority.Leaf.Raw},
		"cert-file":       {Type: "CERTIFICATE", Bytes: member.Leaf.Raw},
		"key-file":        {Type: "PRIVATE KEY", Bytes: key},
	} {
		path := filepath.Join(folder, name)
		if err := os.WriteFile(path, pem.EncodeToMemory(block), 0o600); err != nil {
			return nil, err
		}
		flags = append(flags, "--"+name+"="+path, "--peer-"+name+"="+path)
	}
	roots := x509.NewCertPool()
	roots.AddCert(authority.Leaf)
	return &certificates{flags, &tls.Config{RootCAs: roots, Certificates: []tls.Certificate{*client}}, authority}, nil
}
