package fairlock_test

// Tests Config: its validation, its defaults, its secrets and its DialContext.

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"strings"
	"testing"

	"fairlock.example/fairlock"
	"fairlock.example/fairlock/fairlocktest"
)

func TestNewRejectsInvalidConfig(t *testing.T) {
	const maxNameBytes = 128

	// Each key is a part of the expected message. go.mod serves as a file that exists but is not PEM.
	for want, config := range map[string]fairlock.Config{
		"invalid server address":                    {Servers: "a:b"},
		"ConnectTimeout must not be negative":       {ConnectTimeout: -1},
		"RetryFor must be at most 1 year":           {RetryFor: overACentury},
		"name must be 1 to 128 bytes":               {Name: strings.Repeat("x", maxNameBytes+1)},
		"SecretFile are mutually exclusive":         {Secret: "a", SecretFile: "b"},
		"cannot read secret file":                   {SecretFile: "missing"},
		"go.mod contains no certificate":            {CAFile: "go.mod"},
		"CertFile and KeyFile must be set together": {CertFile: "go.mod"},
		"TLS is set, but fairlock:// is plain":      {Servers: "fairlock://a", TLS: &tls.Config{}},
	} {
		_, err := fairlock.New(config)
		wantText(t, wantError(t, err, fairlock.ErrInvalidArgument), want)
	}
}

func TestZeroClientUsesEnvironment(t *testing.T) {
	cert := newCertificate(t)
	secret := writeFile(t, cert.file+".secret", "a-long-enough-secret")
	server := fairlocktest.Start(t,
		"--tls-cert", cert.file, "--tls-key", cert.keyFile, "--secret-file", secret)

	t.Setenv("FAIRLOCK_SERVERS", "fairlocks://"+server.Addr)
	t.Setenv("FAIRLOCK_CA_FILE", cert.file)
	t.Setenv("FAIRLOCK_SERVER_NAME", "localhost")
	t.Setenv("FAIRLOCK_SECRET_FILE", secret)

	var client fairlock.Client
	defer client.Close()
	wantError(t, client.Do(t.Context(), "k", nothing), nil)

	// The Config takes precedence over the environment.
	wrongSecret := newClient(t, fairlock.Config{Secret: "wrong"})
	err := wrongSecret.Connect(t.Context())
	wantEqual(t, wantError(t, err, fairlock.ErrRefused).Code, "auth")
}

func TestEmptyServersVariableIsRejectedUnlessConfigNamesServers(t *testing.T) {
	t.Setenv("FAIRLOCK_SERVERS", "")

	_, err := fairlock.New(fairlock.Config{})
	wantText(t, wantError(t, err, fairlock.ErrInvalidArgument), "FAIRLOCK_SERVERS is empty")

	client := newClient(t, fairlock.Config{Servers: newMock(t).addr})
	wantError(t, client.Connect(t.Context()), nil)
}

func TestPrintedClientShowsNoSecret(t *testing.T) {
	// The client reads the whole environment, which can contain unrelated secrets.
	t.Setenv("API_KEY", "hunter2")
	address := newMock(t).addr

	for _, config := range []fairlock.Config{
		{Servers: address, Secret: "hunter2"},
		{Servers: "fairlock://user:hunter2@" + address},
	} {
		client := newClient(t, config)
		// fmt reads fields without a lock, so first stop the goroutines that write them.
		client.Close()
		client.AwaitStop()

		for _, verb := range []string{"%v", "%+v", "%#v", "%s"} {
			// In an unexported field, fmt would bypass a String method.
			for _, value := range []any{client, struct{ client *fairlock.Client }{client}} {
				if strings.Contains(fmt.Sprintf(verb, value), "hunter2") {
					t.Errorf("%s of %T shows the secret", verb, value)
				}
			}
		}
	}
}

func TestPrintedConfigShowsNoSecret(t *testing.T) {
	t.Parallel()
	verbs := []string{"%v", "%+v", "%#v", "%s"}
	identity := &tls.Config{Certificates: []tls.Certificate{{PrivateKey: "hunter2"}}}

	for _, config := range []fairlock.Config{
		{Servers: "lock-a", Secret: "hunter2"},
		{Servers: "fairlock://user:p@hunter2@lock-a"}, // The password contains an @.
		{Servers: "lock-a", TLS: identity},
	} {
		for _, value := range []any{config, &config, struct{ Locks fairlock.Config }{config}} {
			var out strings.Builder
			for _, verb := range verbs {
				fmt.Fprintf(&out, verb+"\n", value)
			}
			slog.New(slog.NewTextHandler(&out, nil)).Info("start", "config", value)
			// The address appears once for each verb, and once in the log record.
			wantEqual(t, strings.Count(out.String(), "lock-a"), len(verbs)+1)

			// No format shows the secret, including JSON.
			slog.New(slog.NewJSONHandler(&out, nil)).Info("start", "config", value)
			if strings.Contains(out.String(), "hunter2") {
				t.Errorf("%T shows the secret:\n%s", value, &out)
			}
		}
	}
}

func TestDialFunctionCarriesTLSWithClientCertificate(t *testing.T) {
	t.Parallel()
	serverCert := newCertificate(t)
	clientCert := newCertificate(t)
	server := serveMock(tls.NewListener(listen(t, "127.0.0.1:0"), &tls.Config{
		Certificates: []tls.Certificate{serverCert.Certificate}, ClientAuth: tls.RequireAnyClientCert,
	}))

	roots := x509.NewCertPool()
	roots.AddCert(serverCert.Leaf)
	config := fairlock.Config{
		Servers:  "localhost",
		TLS:      &tls.Config{RootCAs: roots},
		RetryFor: -1, // Do not retry.
		DialContext: func(_ context.Context, network, address string) (net.Conn, error) {
			// The function receives the unresolved name, with the default port.
			if address != "localhost:7420" {
				return nil, fmt.Errorf("unexpected address %s", address)
			}
			return net.Dial(network, server.addr)
		},
	}

	// The server requires a client certificate.
	anonymous := newClient(t, config)
	wantError(t, anonymous.Connect(t.Context()), fairlock.ErrConnectionFailed)

	// The files add one to the tls.Config.
	config.CertFile = clientCert.file
	config.KeyFile = clientCert.keyFile
	certified := newClient(t, config)
	wantError(t, certified.Connect(t.Context()), nil)
}

func TestHandshakeWithNodeIsPostQuantum(t *testing.T) {
	t.Parallel()
	cert := newCertificate(t)
	server := fairlocktest.Start(t, "--tls-cert", cert.file, "--tls-key", cert.keyFile)

	verify := func(state tls.ConnectionState) error {
		if state.HelloRetryRequest || state.CurveID != tls.X25519MLKEM768 {
			return fmt.Errorf("got %v, retried: %t", state.CurveID, state.HelloRetryRequest)
		}
		return nil
	}
	client := newClient(t, fairlock.Config{
		Servers: server.Addr, CAFile: cert.file,
		TLS:      &tls.Config{ServerName: "localhost", VerifyConnection: verify},
		RetryFor: -1, // Do not retry.
	})
	wantError(t, client.Connect(t.Context()), nil)
}

func TestClientCertificateOfOutdatedCAIsExplained(t *testing.T) {
	t.Parallel()
	// Both certificates are self-signed, and have the same name.
	current := newCertificate(t)
	outdated := newCertificate(t)
	server := fairlocktest.Start(t,
		"--tls-cert", current.file, "--tls-key", current.keyFile, "--tls-client-ca", current.file)

	client := newClient(t, fairlock.Config{
		Servers:  server.Addr,
		TLS:      &tls.Config{ServerName: "localhost"},
		CAFile:   current.file,
		CertFile: outdated.file,
		KeyFile:  outdated.keyFile,
		RetryFor: -1, // Do not retry.
	})
	err := wantError(t, client.Connect(t.Context()), fairlock.ErrConnectionFailed)
	wantText(t, err, "rejected the client certificate: bad signature")
}

// A server listens only on loopback by default, so the error suggests that as the reason why
// another host has refused the connection.
func TestRefusalByRemoteAddressMentionsLoopback(t *testing.T) {
	t.Parallel()
	dialClosedPort := func(_ context.Context, network, _ string) (net.Conn, error) {
		return net.Dial(network, "127.0.0.1:1")
	}
	client := newClient(t, fairlock.Config{
		Servers:     "locks.example",
		DialContext: dialClosedPort,
		RetryFor:    -1, // Do not retry.
	})

	wantText(t, client.Connect(t.Context()), "listens only on loopback")
}
