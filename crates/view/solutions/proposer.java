// A proposer: javac proposer.java && synod-view judge proposer -- java Proposer
// `synod-view judge --help` explains the lines and the rules.
import java.util.*;

class Proposer {
    static final String SAVE = "{\"type\":\"save\",\"state\":\"%s\"}";
    static final String PREPARE = "{\"type\":\"prepare\",\"ballot\":%s}";
    static final String ACCEPT = "{\"type\":\"accept\",\"ballot\":%s,\"value\":\"%s\"}";
    static final String CHOSEN = "{\"type\":\"chosen\",\"value\":\"%s\"}";
    static String line;

    static void send(String form, Object... fields) { System.out.println(String.format(form, fields)); }
    static String text(String field) { return line.split("\"" + field + "\":\"?")[1].split("[\",}]", -1)[0]; }
    static int number(String field) { return Integer.parseInt(text(field)); }

    public static void main(String[] arguments) {
        int acceptors = 0, mine = 0, phase = 0, highest = 0;
        Set<Integer> heard = new HashSet<>();
        String value = "";
        for (Scanner input = new Scanner(System.in); input.hasNextLine(); ) {
            line = input.nextLine();
            String type = text("type");
            if (type.equals("start")) {
                // Your last proposal number. The next is 2 higher.
                mine = text("state").isEmpty() ? number("id") - 2 : number("state");
                acceptors = number("acceptors");
                phase = 0; highest = 0; value = ""; heard.clear();
            } else if (type.equals("propose")) { // with text("value")
                // Gap: save a new proposal number of your own, and send prepare (Phase 1a).
                mine += 2;
                phase = 1; highest = 0; value = text("value"); heard.clear();
                send(SAVE, mine);
                send(PREPARE, mine);
            } else if (type.equals("promise")) { // with from, ballot, voted and value
                // Gap: with a majority of promises, send accept (Phase 2a). For which value?
                if (phase == 1 && number("ballot") == mine && heard.add(number("from"))) {
                    if (number("voted") > highest) { highest = number("voted"); value = text("value"); }
                    if (heard.size() > acceptors / 2) {
                        phase = 2; heard.clear();
                        send(ACCEPT, mine, value);
                    }
                }
            } else if (type.equals("accepted")) { // with from and ballot
                // Gap: once a majority has accepted, say chosen.
                if (phase == 2 && number("ballot") == mine && heard.add(number("from"))) {
                    if (heard.size() > acceptors / 2) send(CHOSEN, value);
                }
            }
            send("{\"type\":\"done\"}");
        }
    }
}
