// The scenarios put, get, txn and ycsb-e of raftkv/bench/scenarios.py for etcd, with etcd's own client.
//
// Prints "ready", runs a closed loop, and prints the figures as JSON. As in raftkv/bench/load.py, a request counts if it
// begins after the warm-up and before the end. The operations txn and scan first store the keys, and fill does only
// that. The first error ends the program with status 1.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"math"
	"math/big"
	"math/rand"
	"os"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/pkg/transport"
)

const (
	groups      = 2
	insertShare = 0.05
	theta       = 0.99
	// etcd accepts 128 operations and 1.5 MiB in a transaction.
	fillBatchKeys  = 100
	fillBatchBytes = 1 << 20
	fillsAtOnce    = 8
)

var (
	endpoint   = flag.String("endpoint", "", "HOST:PORT of the leader")
	operation  = flag.String("operation", "", "native-put, native-get, txn, scan or fill")
	clients    = flag.Int("clients", 0, "each has one request in flight")
	shared     = flag.Bool("shared", false, "all clients use one connection")
	user       = flag.String("user", "", "logs in, over TLS")
	password   = flag.String("password", "", "of the user")
	ca         = flag.String("ca", "", "file of the CA that has signed the server's certificate")
	conflict   = flag.Float64("conflict", 0, "share of the transactions on common keys")
	keys       = flag.Int("keys", 0, "number of stored keys")
	commonKeys = flag.Int("common-keys", 0, "in each group")
	scanPairs  = flag.Int("scan-pairs", 0, "largest limit of a scan")
	scanDigits = flag.Int("scan-digits", 0, "digits that a scan's prefix omits")
	valueBytes = flag.Int("value-bytes", 0, "size of a value")
	poolBytes  = flag.Int("value-pool-bytes", 0, "values are slices of so many random bytes")
	seed       = flag.Int64("seed", 0, "selects the keys")
	warmUp     = flag.Duration("warm-up", 0, "not measured")
	duration   = flag.Duration("duration", 0, "measured")

	errKeyMissing = errors.New("a stored key is missing")
	inserted      int64
	pool          string
)

type client struct {
	*clientv3.Client
	number int
	rng    *rand.Rand
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func key(number int) string { return fmt.Sprintf("bench:%010d", number) }

func connect() *clientv3.Client {
	config := clientv3.Config{Endpoints: []string{*endpoint}}
	if *user != "" {
		secure, err := transport.TLSInfo{TrustedCAFile: *ca}.ClientConfig()
		check(err)
		config = clientv3.Config{
			Endpoints: []string{"https://" + *endpoint}, TLS: secure, Username: *user, Password: *password,
		}
	}
	connection, err := clientv3.New(config)
	check(err)
	return connection
}

// value returns random bytes, like World.value.
func (c client) value() string {
	start := c.rng.Intn(*poolBytes)
	return pool[start : start+*valueBytes]
}

func (c client) hasAllKeys() bool {
	found, err := c.Get(context.Background(), key(0), clientv3.WithRange(key(*keys)), clientv3.WithCountOnly())
	check(err)
	return found.Count == int64(*keys)
}

// fill stores the keys unless all of them exist.
func (c client) fill() {
	if c.hasAllKeys() {
		return
	}
	var running sync.WaitGroup
	slots := make(chan struct{}, fillsAtOnce)
	for number := 0; number < *keys; {
		var puts []clientv3.Op
		for ; number < *keys && len(puts) < fillBatchKeys && len(puts)**valueBytes < fillBatchBytes; number++ {
			puts = append(puts, clientv3.OpPut(key(number), c.value()))
		}
		slots <- struct{}{}
		running.Add(1)
		go func() {
			defer running.Done()
			_, err := c.Txn(context.Background()).Then(puts...).Commit()
			check(err)
			<-slots
		}()
	}
	running.Wait()
	if !c.hasAllKeys() {
		check(errKeyMissing)
	}
}

func (c client) put() {
	_, err := c.Put(context.Background(), key(c.rng.Intn(*keys)), c.value())
	check(err)
}

func (c client) get() {
	found, err := c.Get(context.Background(), key(c.rng.Intn(*keys)))
	check(err)
	if len(found.Kvs) == 0 || len(found.Kvs[0].Value) != *valueBytes {
		check(errKeyMissing)
	}
}

// pair draws a key of each group, in random order, like World.pair. The groups are the even and the odd keys.
func (c client) pair() (pair []string) {
	first, count := 0, *commonKeys
	if c.rng.Float64() >= *conflict {
		count = (*keys/groups - *commonKeys) / *clients
		first = *commonKeys + c.number*count
	}
	for _, group := range c.rng.Perm(groups) {
		pair = append(pair, key((first+c.rng.Intn(count))*groups+group))
	}
	return pair
}

// txn commits one transaction and returns the number of failed attempts.
func (c client) txn() int {
	pair, attempts := c.pair(), 0
	_, err := concurrency.NewSTM(c.Client, func(stm concurrency.STM) error {
		attempts++
		for _, key := range pair {
			if stm.Get(key) == "" {
				return errKeyMissing
			}
			stm.Put(key, c.value())
		}
		return nil
	}, concurrency.WithIsolation(concurrency.Serializable))
	check(err)
	return attempts - 1
}

// scrambled returns a function that draws key numbers with the distribution of Scrambled in raftkv/bench/zipf.py.
func scrambled(numbers int) func(*rand.Rand) int {
	cumulative, sum := make([]float64, numbers), 0.0
	for rank := range cumulative {
		sum += math.Pow(float64(rank+1), -theta)
		cumulative[rank] = sum
	}
	step := int(float64(numbers)*0.618) + 1
	for new(big.Int).GCD(nil, nil, big.NewInt(int64(step)), big.NewInt(int64(numbers))).Int64() != 1 {
		step++
	}
	return func(rng *rand.Rand) int {
		return (sort.SearchFloat64s(cumulative, rng.Float64()*sum)*step + numbers/3) % numbers
	}
}

func (c client) scanOrInsert(draw func(*rand.Rand) int) {
	if c.rng.Float64() < insertShare {
		_, err := c.Put(context.Background(), key(*keys+int(atomic.AddInt64(&inserted, 1))-1), c.value())
		check(err)
		return
	}
	drawn, limit := key(draw(c.rng)), clientv3.WithLimit(int64(1+c.rng.Intn(*scanPairs)))
	found, err := c.Get(context.Background(), drawn[:len(drawn)-*scanDigits], clientv3.WithPrefix(), limit)
	check(err)
	if len(found.Kvs) == 0 {
		check(errKeyMissing)
	}
}

func main() {
	log.SetFlags(0)
	flag.Parse()
	random := make([]byte, *poolBytes+*valueBytes)
	rand.Read(random)
	pool = string(random)
	all := make([]client, *clients)
	var connection *clientv3.Client
	for number := range all {
		if connection == nil || !*shared {
			connection = connect()
		}
		all[number] = client{connection, number, rand.New(rand.NewSource(*seed + int64(number)))}
	}
	var request func(client) (failedAttempts int)
	switch *operation {
	case "fill":
		all[0].fill()
		return
	case "native-put":
		request = func(c client) int { c.put(); return 0 }
	case "native-get":
		request = func(c client) int { c.get(); return 0 }
	case "txn":
		all[0].fill()
		request = client.txn
	case "scan":
		all[0].fill()
		draw := scrambled(*keys)
		request = func(c client) int { c.scanOrInsert(draw); return 0 }
	default:
		log.Fatalf("no such operation: %s", *operation)
	}

	var (
		running        sync.WaitGroup
		mutex          sync.Mutex
		tookMs         []float64
		sumMs          float64
		failedAttempts int
	)
	fmt.Println("ready")
	start := time.Now().Add(*warmUp)
	end := start.Add(*duration)
	for _, c := range all {
		running.Add(1)
		go func(c client) {
			defer running.Done()
			for began := time.Now(); began.Before(end); began = time.Now() {
				failed := request(c)
				if ms := time.Since(began).Seconds() * 1000; !began.Before(start) {
					mutex.Lock()
					tookMs, sumMs, failedAttempts = append(tookMs, ms), sumMs+ms, failedAttempts+failed
					mutex.Unlock()
				}
			}
		}(c)
	}
	running.Wait()

	done := len(tookMs)
	if done == 0 {
		log.Fatal("no request began during the measurement")
	}
	sort.Float64s(tookMs)
	check(json.NewEncoder(os.Stdout).Encode(map[string]interface{}{
		"requests": done, "rate": float64(done) / duration.Seconds(), "failed_attempts": failedAttempts,
		"mean_ms": sumMs / float64(done), "p50_ms": tookMs[done/2], "p99_ms": tookMs[done*99/100],
		"max_ms": tookMs[done-1],
	}))
}
