// Move an amount from alice to bob exactly once, with Redigo, even if daemons fail. See docs/using/languages.md.
//
//	transfer ID AMOUNT redis://HOST:PORT...
//
// Exit codes: 0 if the transfer with this ID has been applied, 1 if alice has too little, and 2 after an error. The
// outcome may then be unknown, so run it again with the same ID.
package main

import (
	"errors"
	"fmt"
	"math/rand"
	"net/url"
	"os"
	"regexp"
	"strconv"
	"time"

	"github.com/gomodule/redigo/redis"
)

const (
	timeout       = 10 * time.Second // longer than a daemon waits for a leader
	deadline      = 2 * time.Minute
	markerSeconds = 86400 // must outlast all retries of an ID
)

var (
	transient   = regexp.MustCompile(`^(TRYAGAIN|BUSY|CLUSTERDOWN|LOADING|ERR outcome unknown)`)
	errConflict = errors.New("a watched key was changed")
	errFunds    = errors.New("insufficient funds")
)

// The marker commits with the balances, so a retry sees whether an earlier attempt was applied. WATCH aborts an
// earlier attempt that is still in flight.
func transfer(conn redis.Conn, id string, amount int64) error {
	marker := "transfer:" + id
	if _, err := conn.Do("WATCH", marker, "alice", "bob"); err != nil {
		return err
	}
	values, err := redis.Values(conn.Do("MGET", marker, "alice", "bob"))
	if err != nil {
		return err
	}
	var applied string
	var alice, bob int64
	if _, err := redis.Scan(values, &applied, &alice, &bob); err != nil {
		return err
	}
	if applied != "" {
		return nil
	}
	if alice < amount {
		return errFunds
	}
	conn.Send("MULTI") // Do reports the errors of Send
	conn.Send("SET", "alice", alice-amount)
	conn.Send("SET", "bob", bob+amount)
	conn.Send("SETEX", marker, markerSeconds, "applied")
	reply, err := conn.Do("EXEC")
	if err == nil && reply == nil {
		return errConflict
	}
	return err
}

// withFailover calls work with a connection to each daemon in turn, until it succeeds. work must be idempotent.
func withFailover(urls []string, work func(redis.Conn) error) error {
	start := time.Now()
	for attempt := 0; ; attempt++ {
		daemon, err := url.Parse(urls[attempt%len(urls)])
		if err != nil || (daemon.Scheme != "redis" && daemon.Scheme != "rediss") {
			return errors.New("a daemon's URL must have the form redis://HOST:PORT")
		}
		canRetry, err := try(daemon.String(), work)
		if !canRetry || time.Since(start) > deadline {
			return err
		}
		fmt.Fprintf(os.Stderr, "%s: %v; retrying\n", daemon.Host, err)
		time.Sleep(time.Duration(rand.Intn(200)) * time.Millisecond)
	}
}

func try(daemon string, work func(redis.Conn) error) (canRetry bool, err error) {
	conn, err := redis.DialURL(daemon,
		redis.DialConnectTimeout(timeout), redis.DialReadTimeout(timeout), redis.DialWriteTimeout(timeout))
	disconnected := err != nil
	if err == nil {
		defer conn.Close()
		err = work(conn)
		disconnected = err != nil && conn.Err() != nil
	}
	var reply redis.Error
	if errors.As(err, &reply) {
		return transient.MatchString(reply.Error()), err
	}
	return disconnected || errors.Is(err, errConflict), err
}

func run(args []string) error {
	if len(args) >= 3 {
		if amount, err := strconv.ParseInt(args[1], 10, 64); err == nil && amount > 0 {
			return withFailover(args[2:], func(conn redis.Conn) error { return transfer(conn, args[0], amount) })
		}
	}
	return errors.New("usage: transfer ID AMOUNT redis://HOST:PORT...")
}

func main() {
	switch err := run(os.Args[1:]); {
	case err == nil:
		fmt.Println("transferred")
	case errors.Is(err, errFunds):
		fmt.Println(err)
		os.Exit(1)
	default:
		fmt.Fprintln(os.Stderr, err)
		os.Exit(2)
	}
}
