// The scenarios txn and ycsb-e of raftkv/bench/scenarios.py for etcd, with etcd's own client.
//
// Stores the keys, prints "ready", runs a closed loop, and prints the figures as JSON. As in raftkv/bench/load.py, a
// request counts if it begins after the warm-up and before the end. The first error ends the program with status 1.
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
)

const (
	groups      = 2
	insertShare = 0.05
	theta       = 0.99
	fillBatch   = 100 // etcd accepts 128 operations in a transaction
)

var (
	endpoint   = flag.String("endpoint", "", "HOST:PORT of the leader")
	operation  = flag.String("operation", "", "txn or scan")
	clients    = flag.Int("clients", 0, "each has a connection and one request in flight")
	conflict   = flag.Float64("conflict", 0, "share of the transactions on common keys")
	keys       = flag.Int("keys", 0, "keys to store first")
	commonKeys = flag.Int("common-keys", 0, "in each group")
	scanPairs  = flag.Int("scan-pairs", 0, "largest limit of a scan")
	scanDigits = flag.Int("scan-digits", 0, "digits that a scan's prefix omits")
	valueBytes = flag.Int("value-bytes", 0, "size of a value")
	warmUp     = flag.Duration("warm-up", 0, "not measured")
	duration   = flag.Duration("duration", 0, "measured")

	errKeyMissing = errors.New("a stored key is missing")
	inserted      int64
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

func (c client) value() string {
	value := make([]byte, *valueBytes)
	c.rng.Read(value)
	return string(value)
}

// fill stores the keys unless all of them exist.
func (c client) fill() {
	found, err := c.Get(context.Background(), key(0), clientv3.WithRange(key(*keys)), clientv3.WithCountOnly())
	check(err)
	for first := 0; first < *keys && found.Count < int64(*keys); first += fillBatch {
		var puts []clientv3.Op
		for number := first; number < first+fillBatch && number < *keys; number++ {
			puts = append(puts, clientv3.OpPut(key(number), c.value()))
		}
		_, err = c.Txn(context.Background()).Then(puts...).Commit()
		check(err)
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
	all := make([]client, *clients)
	for number := range all {
		connection, err := clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}})
		check(err)
		all[number] = client{connection, number, rand.New(rand.NewSource(int64(number)))}
	}
	all[0].fill()
	draw := scrambled(*keys)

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
				failed := 0
				if *operation == "txn" {
					failed = c.txn()
				} else {
					c.scanOrInsert(draw)
				}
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
